"""What the console's tests stand on: processes that end with the test, and a visitor without a browser."""

import atexit
import base64
import html
import http.cookiejar
import json
import os
import re
import signal
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request

MARKUP = '"><img src=x onerror=alert(1)>'
ORDER = '{"type":"record","name":"Order","fields":[{"name":"city","type":"string"}]}'
os.environ["XDG_CONFIG_HOME"] = os.path.abspath("config")


def sh(script, text=""):
    done = subprocess.run(["bash", "-euc", script], input=text, text=True, capture_output=True)
    assert done.returncode == 0, (script, done.stderr)
    return done.stdout


def spawn(command, **options):
    process = subprocess.Popen(["bash", "-c", f"exec {command}"], text=True, start_new_session=True, **options)
    atexit.register(lambda: process.poll() is None and os.killpg(process.pid, signal.SIGKILL))
    return process


def start(command, last):
    """The process, with the lines of its banner by name up to that of `last`."""
    process = spawn(f"env KLAMM_LOG=warn,klamm::audit=info klamm {command} 2>> log", stdout=subprocess.PIPE)
    process.banner = {}
    for line in process.stdout:
        name, _, rest = line.strip().partition(" ")
        process.banner[name] = rest.strip()
        if name == last:
            return process
    raise AssertionError(open("log").read())


QUICK = "--set klamm.http.listener=127.0.0.1:0 --set klamm.lag.interval.ms=300 --set klamm.lag.patience.ms=1000"


def serve(options=""):
    usual = "--set listeners=PLAINTEXT://127.0.0.1:0 --set klamm.registry.listener=127.0.0.1:0 --set group.initial.rebalance.delay.ms=0"
    broker = start(f"serve {QUICK} {usual} {options}", "registry")
    os.environ["KLAMM_BOOTSTRAP_SERVER"] = broker.banner["kafka"].split("//")[1]
    return broker


def console(options):
    return start(f"console {QUICK} {options}", "lag").banner["console"]


def registry(options):
    return start(f"registry --set klamm.registry.listener=127.0.0.1:0 {options}", "registry").banner["registry"]


def soon(look):
    end = time.monotonic() + 60
    while not (found := look()):
        assert time.monotonic() < end, "it did not come about"
    return found


class Visitor:
    """Keeps cookies and follows redirects. `status`, `headers`, `body` and `text` are of the last answer."""

    def __init__(self, url, login=None, tls=None):
        self.base = url + "c/local/"
        self.cookies = http.cookiejar.CookieJar()
        handlers = [urllib.request.HTTPCookieProcessor(self.cookies), urllib.request.HTTPSHandler(context=tls)]
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), *handlers)
        self.opener.addheaders = [("Authorization", "Basic " + base64.b64encode(login.encode()).decode())] if login else []

    def ask(self, path, form=None, headers={}):
        data = None if form is None else urllib.parse.urlencode(form).encode()
        try:
            answer = self.opener.open(urllib.request.Request(urllib.parse.urljoin(self.base, path), data, headers))
        except urllib.error.HTTPError as refusal:
            answer = refusal
        self.status, self.headers, self.body = answer.status, answer.headers, answer.read()
        self.text = self.body.decode(errors="replace")
        return self

    def json(self, path):
        return json.loads(self.ask(path + ("&" if "?" in path else "?") + "format=json").text)

    def form(self):
        """The address and the hidden fields of the page's last form. With a preview, what its confirmation submits."""
        action, rest = re.findall(r'<form method="post" action="(.*?)"(.*?)</form>', self.text, re.S)[-1]
        fields = re.findall(r'"hidden" name="(.*?)" value="(.*?)"', rest, re.S)
        if shown := re.findall(r'form="previewed" name="(shown)" value="(.*?)"', self.text):
            fields += shown + re.findall(r'<input id="[^"]*" name="(.*?)" value="(.*?)"', rest)
            fields += re.findall(r'<textarea id="[^"]*" name="(.*?)".*?>\n(.*?)</textarea>', rest, re.S)
            for name, options in re.findall(r'<select id="[^"]*" name="(.*?)"(.*?)</select>', rest, re.S):
                fields += [(name, (re.search(r'value="([^"]*)" selected', options) or re.search(r'value="([^"]*)"', options))[1])]
        return html.unescape(action), {k: html.unescape(v) for k, v in fields}

    def send(self, **fields):
        """Sends that form, unless the page was refused."""
        if self.status not in (200, 401, 409):
            return self
        action, hidden = self.form()
        return self.ask(action, hidden | fields)

    def log_in(self, user, password):
        return self.ask("").send(username=user, password=password)

    def gives(self, status, words=""):
        assert self.status == status and words in html.unescape(self.text), (self.status, words, self.text[-2500:])
        return self
