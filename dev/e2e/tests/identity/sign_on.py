"""Signs in to the console with Chromium, through npm's oidc-provider."""

import os
import re
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from chromium import Chromium
from harness import KLAMM, klamm, opener
from klamm_nodes import Klamm, Node, free_address, wait_until
from provider import Provider, install

install()
http_address = free_address()
console = f"http://{http_address}"
provider = Provider(console)

broker = Node("broker", Klamm(KLAMM, wrapper=["env", "KLAMM_LOG=warn,klamm::audit=info"]))
settings = provider.settings() | {
    "listeners": f"PLAINTEXT://{broker.address},SASL_PLAINTEXT://{free_address()}",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "klamm.http.listener": http_address,
}
broker.configure(settings | {"sasl.enabled.mechanisms": "SCRAM-SHA-256"})
assert "single sign-on needs OAUTHBEARER" in klamm("config", "check", broker.file, check=False).stderr
broker.configure(settings).start().ready()
klamm("topic", "create", "orders", "salaries", "-b", broker.address)
klamm("acl", "add", "--allow", "anna", "--as", "producer", "--topic", "orders", "-b", broker.address)

browser = Chromium()


def status(path="/c/local/topics"):
    try:
        return opener.open(urllib.request.Request(console + path, headers={"Cookie": cookies})).status
    except urllib.error.HTTPError as error:
        assert "forged" not in error.read().decode()
        return error.code


browser.sign_in("stranger", f"{console}/c/local/topics")
browser.find("""//*[contains(text(), 'its audience is "billing"')]""")

# The user arrives at the requested page, even from another name of the console, and has only their own permissions.
browser.sign_in("anna", f"{console}/c/local/topics".replace("127.0.0.1", "localhost"))
browser.find("//a[.='orders']")
assert browser.current_url == f"{console}/c/local/topics" and "salaries" not in browser.page_source
cookies = "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in browser.get_cookies())

callback = re.findall("callback (.*)", provider.log.read_text())[-1]
browser.get(f"{console}/oidc/callback?{callback}")
browser.find("//h1[.='Sign-in failed']")
assert status("/oidc/callback?code=a&state=b") == 403
assert broker.log.read_text().count("the state is forged") == 2


def has_refreshed_twice():
    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(lambda _: status(), range(4))) == {200}
    return provider.count("granted refresh_token") >= 2


# The provider revokes the grant if a refresh token is used twice.
wait_until("the first token has expired", has_refreshed_twice)

Path("outage").touch()
wait_until("the token has expired during the outage", lambda: status() == 503)
os.remove("outage")
wait_until("the same session works again", lambda: status() == 200)

Path("disabled-anna").touch()
wait_until("the session has ended", lambda: status() == 401)
assert not re.search("s3cret|eyJ", broker.log.read_text())
