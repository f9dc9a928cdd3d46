"""Starts npm's oidc-provider in the current directory. provider.mjs says how a test controls it."""

import shutil
import subprocess
from pathlib import Path

from klamm_nodes import Process, free_port


def install():
    npm = "npm install --prefix . --silent --ignore-scripts --prefer-offline --no-audit oidc-provider@8.8.1"
    subprocess.run(npm.split(), check=True)
    shutil.copy(Path(__file__).with_name("provider.mjs"), ".")


class Provider(Process):
    """By default it is on localhost. With a console on 127.0.0.1, a browser's rules for cross-site cookies apply."""

    def __init__(self, console, issuer=None, lifetime_s=10):
        port = 443 if issuer else free_port()
        self.issuer = issuer or f"http://localhost:{port}"
        self.redirect_url = f"{console}/oidc/callback"
        arguments = [str(port), self.issuer, self.redirect_url, str(lifetime_s)]
        super().__init__("provider", ["node", "provider.mjs", *arguments], port)
        self.start().ready()

    def settings(self):
        """Returns the settings of a node that accepts its tokens, and whose console has single sign-on."""
        return {
            "sasl.enabled.mechanisms": "OAUTHBEARER",
            "sasl.oauthbearer.jwks.endpoint.url": f"{self.issuer}/jwks",
            "sasl.oauthbearer.expected.issuer": self.issuer,
            "sasl.oauthbearer.expected.audience": "kafka",
            "klamm.console.oidc.issuer": self.issuer,
            "klamm.console.oidc.client.id": "console",
            "klamm.console.oidc.client.secret": "s3cret+/:%",
            "klamm.console.oidc.redirect.url": self.redirect_url,
            "klamm.console.oidc.scopes": "kafka",
        }

    def count(self, text):
        return self.log.read_text().count(text)
