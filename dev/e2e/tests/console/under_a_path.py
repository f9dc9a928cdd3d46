"""Uses the console in Chromium behind nginx and TLS, with the manual's configuration: both logins, numbers, the live view and exports.

KLAMM_SCREENSHOTS names a folder for pictures of the pages.
"""

import csv
import os
import re
import subprocess
from pathlib import Path

from chromium import Chromium
from harness import KLAMM, klamm
from klamm_nodes import Klamm, Node, Process, free_address, free_port, wait_until
from provider import Provider, install

MANUAL = Path(__file__).parents[4] / "docs/tools/console.md"
FORMULA = '=1+1,"Zoë"'

install()
proxy_port, http_address = free_port(), free_address()
console = f"https://127.0.0.1:{proxy_port}/kafka"
provider = Provider(console, lifetime_s=600)

broker = Node("broker", Klamm(KLAMM))
settings = {
    "listeners": f"PLAINTEXT://{broker.address},SASL_PLAINTEXT://{free_address()}",
    "sasl.enabled.mechanisms": "OAUTHBEARER,SCRAM-SHA-256",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS;User:anna",
    "klamm.http.listener": http_address,
    "klamm.http.hosts": "127.0.0.1",
    "klamm.console.path": "/kafka",
}
broker.configure(provider.settings() | settings).start().ready()
os.environ["KLAMM_BOOTSTRAP_SERVER"] = broker.address
klamm("topic", "create", "orders", "copy")
klamm("user", "set", "bob", stdin="secret")
klamm("acl", "add", "--allow", "bob", "--as", "producer", "--topic", "orders")

location = re.search(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1].replace("127.0.0.1:8080", http_address)
folders = " ".join(f"{name}_temp_path {name};" for name in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
key = "ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem"
subprocess.run(f"openssl req -x509 -newkey {key} -subj /CN=proxy -out cert.pem".split(), check=True)
tls = f"ssl_certificate {os.getcwd()}/cert.pem; ssl_certificate_key {os.getcwd()}/key.pem;"
server = f"server {{ listen 127.0.0.1:{proxy_port} ssl; {tls} {location} }}"
Path("nginx.conf").write_text(f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {folders} {server} }}")
Process("nginx", ["/usr/sbin/nginx", "-p", os.getcwd(), "-e", "stderr", "-c", "nginx.conf"], proxy_port).start().ready()

browser = Chromium()
browser.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": os.getcwd()})


def submit(**fields):
    for name, text in fields.items():
        field = browser.find(f"//main//*[@name='{name.replace('_', '-')}']")
        field.send_keys(text)
    field.find_element("xpath", "ancestor::form//button").click()


def sees(text):
    browser.find(f"//main[contains(., '{text}')]")


def values():
    return browser.execute_script("return [...document.querySelectorAll('tbody tr')].map(row => row.lastChild.textContent)")


def check_page(name):
    """Checks that every link stays under the path, and that the page fits a phone."""
    targets = "return [...document.querySelectorAll('[href], [src], form[action]')].map(it => it.href ?? it.src ?? it.action)"
    assert all(target.startswith((console, "data:")) for target in browser.execute_script(targets)), name
    for scheme, width in ("dark", 320), ("light", 1280):
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]})
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        assert browser.execute_script("return document.documentElement.scrollWidth") <= width, name
        if folder := os.environ.get("KLAMM_SCREENSHOTS"):
            browser.save_screenshot(f"{folder}/{name}-{width}.png")


def has_secure_session():
    return [cookie["secure"] for cookie in browser.get_cookies() if cookie["name"].endswith("-local")] == [True]


def export(link, extension):
    browser.find(f"//a[.='{link}']").click()
    return wait_until("the file is downloaded", lambda: next(Path().glob(f"orders*.{extension}"), None))


def a_writer_cannot_read():
    klamm("produce", "orders", stdin="private\n")
    browser.get(f"{console}/c/local/topics")
    check_page("login")
    submit(username="bob", password="secret")
    browser.find("//a[.='orders']")
    assert {cookie["path"] for cookie in browser.get_cookies()} == {"/kafka"} and has_secure_session()

    for page in "live", "messages?export=csv", "messages?export=jsonl":
        browser.get(f"{console}/c/local/topics/orders/{page}")
        sees("TOPIC_AUTHORIZATION_FAILED")
        assert "private" not in browser.page_source


def numbers():
    browser.sign_in("anna", f"{console}/c/local/topics/orders/produce")
    assert has_secure_session()
    submit(key="42", key_format="int64", value=FORMULA)
    sees("Wrote the record to orders-0 at offset 1")
    check_page("record")
    assert klamm("consume", "orders", "-o", "1", "--exit", "-f", "%k{int64} %K").stdout == "42 8"

    browser.find("//a[.='Messages']").click()
    submit(key="42", key_format="int64")
    sees("1 found")
    assert values() == [FORMULA]
    check_page("search")


def exports():
    with export("Export as CSV", "csv").open(encoding="utf-8-sig", newline="") as file:
        assert [(row["key"], row["value"]) for row in csv.DictReader(file)] == [("42", f"'{FORMULA}")]

    klamm("produce", "copy", "--json", stdin=export("Export as JSON lines", "jsonl").read_text())
    assert klamm("consume", "copy", "--from-beginning", "--exit", "-f", "%k{int64} %s").stdout == f"42 {FORMULA}"


def live_view():
    browser.find("//a[.='Live']").click()
    submit(text="lamp")
    wait_until("the filter applies", lambda: "text=lamp" in browser.current_url)
    klamm("produce", "orders", stdin="lamp 1\nchair\n<b>lamp</b> 2\n")
    wait_until("the records appear", lambda: values() == ["<b>lamp</b> 2", "lamp 1"])

    browser.find("//button[.='Pause']").click()
    klamm("produce", "orders", stdin="lamp 3\n" * 1000)
    check_page("live")
    assert len(values()) == 2

    browser.find("//button[.='Resume']").click()
    sees("500 records were skipped")
    assert values() == ["lamp 3"] * 500
    check_page("skipped")

    browser.find("//button[.='Pause']").click()
    browser.find("//a[.='Search the skipped records']").click()
    assert browser.find("//tbody//a").text == "504"
    browser.back()
    sees("Paused.")


a_writer_cannot_read()
numbers()
exports()
live_view()
browser.find("//button[contains(., 'Log out')]").click()
sees("Log in")
assert browser.current_url.startswith(console)
messages = [line["message"] for line in browser.get_log("browser") if line["level"] == "SEVERE"]
assert all("status of 40" in message for message in messages if message.startswith(console)), messages
