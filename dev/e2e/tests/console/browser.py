"""A first day with the console in Chromium, by keyboard alone: in `klamm serve`, or beside the Kafka at $B.

With `scripts`, each page must pass axe ($AXE) in both colour schemes and fit 320 pixels; without, JavaScript is off.
$KLAMM_SCREENSHOTS names a folder for pictures of all pages.
"""

import shutil
import sys

from selenium import webdriver
from selenium.common import WebDriverException
from selenium.webdriver import ActionChains, Keys
from stage import *

SCRIPTS = sys.argv[1:] == ["scripts"]
if "B" in os.environ:
    REGISTRY = registry("-b $B")
    URL = console(f"-b $B --schema-registry {REGISTRY}")
else:
    banner = serve("--set authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer --set super.users=User:ANONYMOUS").banner
    URL, REGISTRY = banner["console"], banner["registry"]

options = webdriver.ChromeOptions()
options.binary_location = shutil.which("chromium")
flags = "headless=new disable-gpu disable-quic no-first-run disable-background-networking disable-component-update disable-sync"
for flag in flags.split() + ["no-sandbox"] * (os.geteuid() == 0) + [f"user-data-dir={os.getcwd()}/profile"]:
    options.add_argument(f"--{flag}")
options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
options.add_experimental_option("prefs", {"profile.managed_default_content_settings.javascript": 1 if SCRIPTS else 2})
options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
browser = webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver")))
atexit.register(browser.quit)
run, audited = browser.execute_script, set()


def audit():
    assert run("return document.querySelectorAll('main img').length") == 0
    assert not [line for line in browser.get_log("browser") if "responded with a status of 40" not in line["message"]]
    shape = run("return [...new Set([...document.querySelectorAll('main *')].map(it => it.tagName + it.classList))].join()")
    page = (urllib.parse.urlparse(browser.current_url).path, shape)
    if not SCRIPTS or page in audited:
        return
    audited.add(page)
    run(open(os.environ["AXE"]).read())
    for scheme, width in [("dark", 320), ("light", 1280)]:
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": scheme}]})
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", dict(width=width, height=900, deviceScaleFactor=1, mobile=False))
        if folder := os.environ.get("KLAMM_SCREENSHOTS"):
            browser.save_screenshot(f"{folder}/{len(audited):02}-{width}.png")
        # Only these rules depend on the colours or the width, so the others run once.
        only = {"runOnly": ["color-contrast", "link-in-text-block", "target-size"]} if scheme == "dark" else {}
        violations = run(
            "return axe.run({preload: false, resultTypes: ['violations'], rules: {'target-size': {enabled: true}}, ...arguments[0]})"
            ".then(all => all.violations.map(it => [it.id, it.nodes[0].html, it.nodes[0].failureSummary]))",
            only,
        )
        assert not violations, (page[0], scheme, violations)
        assert run("return document.documentElement.scrollWidth") <= width, page[0]


def press(*keys):
    ActionChains(browser).send_keys(*keys).perform()


def reach(name):
    """Tabs to the last link, button or field of that name."""
    names = "const name = it => (it.labels?.[0] ?? it).textContent.trim();"
    steps = run(
        names + "const all = [...document.querySelectorAll('a, button, input, select, textarea, summary')].filter(it => it.offsetParent);"
        "const to = all.findLastIndex(it => name(it) === arguments[0]);"
        "return to < 0 ? null : to - all.indexOf(document.activeElement)",
        name,
    )
    assert steps is not None, (name, text())
    ActionChains(browser).send_keys(Keys.TAB * steps).key_down(Keys.SHIFT).send_keys(Keys.TAB * -steps).key_up(Keys.SHIFT).perform()
    assert run(names + "return name(document.activeElement)") == name


def leave_by(*keys):
    run("window.isOld = true")
    press(*keys)

    def has_arrived():
        try:
            return run("return !window.isOld && document.readyState === 'complete' && !document.querySelector('[autofocus]:not(:focus)')")
        except WebDriverException:
            return False

    soon(has_arrived)
    audit()


def go(*steps):
    """Each step is the name of a link or a button, or fields with what to type."""
    for step in steps:
        for label, typed in step.items() if isinstance(step, dict) else ():
            reach(label)
            ActionChains(browser).key_down(Keys.CONTROL).send_keys("a").key_up(Keys.CONTROL).send_keys(typed).perform()
        if isinstance(step, str):
            reach(step)
            leave_by(Keys.ENTER)


def text():
    return " ".join(run("return document.querySelector('main').innerText").split())


def sees(*all_words):
    assert all(words in text() for words in all_words), (all_words, text())


def sees_soon(words):
    """The console waits for a change to show, but not for long."""
    soon(lambda: words in text() or browser.refresh())


def waits_for(path, words):
    soon(lambda: words in Visitor(URL).ask(path).text)


def first_topic():
    waits_for("", ", but its data is not replicated.")
    browser.get(URL)
    assert ("Enable keyboard shortcuts" in browser.page_source) == SCRIPTS
    # A refresh between two keys would move the focus.
    if SCRIPTS:
        press("?")
        audited.clear(), audit(), audited.clear()
        press(Keys.TAB, " ", Keys.ESCAPE)
        browser.refresh()
    audit()
    go("Cluster local")
    sees(", but its data is not replicated.")
    go("Create a topic", {"Name": "orders", "Partitions": "few"}, "Create the topic")
    sees("Partitions: enter a whole number")
    go({"Partitions": "3"}, "Create the topic", "Produce", {"Key": MARKUP, "Value": '{"b":1,\n"a":"<b>"}', "Headers": "by=hand", "Partition": "1"})
    go("Send the record")
    sees("Wrote the record to orders-1 at offset 0", MARKUP, '{ "b": 1, "a": "<b>" }', "by hand")
    sh("klamm produce orders -p 0 -K =", "".join(f'k{n}={{"id":{n},"item":"lamp"}}\n' for n in range(60)))
    go("Messages", "Continue", {"Key": "k7"}, "Search")
    sees("1 found; searched 61 of 61", '"id":7')
    if SCRIPTS:
        leave_by("j", Keys.ENTER)
        sees("Offset 7 of orders-0")
        leave_by("g", "t")
        leave_by("/", "none", Keys.ENTER)
        sees("0 topics")


def stuck_group():
    sh(f"klamm group reset '{MARKUP}' --topic orders --to 41 --yes")
    member = spawn(f"kcat -q -b $KLAMM_BOOTSTRAP_SERVER -X enable.auto.offset.store=false -G '{MARKUP}' orders > read")
    waits_for("", "rdkafka at")
    go("Klamm")
    sees_soon("1 group with problems")
    go("Cluster local", MARKUP, "View the first unread record")
    sees("Offset 41 of orders-0")
    go("Skip this record")
    sees("will skip 1 record and read 0 records again", "Stop the group's 1 member first")
    go("Reset the offsets")
    sees("No change was made")
    member.terminate(), member.wait()
    go("Reset the offsets")
    sees("orders-0 from 41 to 42")
    go("View or resend the skipped record", "Resend", "Send the copy")
    assert sh("kcat -Cqe -b $KLAMM_BOOTSTRAP_SERVER -t orders -p 0 -o 60 -K =") == 'k41={"id":41,"item":"lamp"}\n'
    go("Groups", MARKUP, "Reset offsets", {"Reset to": "time", "Time or offset": "2h ago"}, "Preview")
    sees("read 43 records again")
    go("Reset the offsets", "Delete the group", "Delete the group")
    sees("Deleted group", "0 groups")


def schemas():
    for subject in (MARKUP, "orders-value"):
        go("Schemas", "Register a schema", {"Subject": subject, "Schema": ORDER}, "Test compatibility", "Register the schema")
    go("Test a new version", {"Schema": ORDER.replace("city", "town")}, "Test compatibility")
    sees("would reject this schema", "town")
    go({"Schema": ORDER.replace('"string"', '"string","default":""')}, "Test compatibility", "Register the schema", "Compare")
    sees('+ "default": ""')
    go("Set compatibility", {"Level": "FULL"}, "Set the level", "Schemas", MARKUP, "Delete the subject", "Delete")
    go("orders", "Produce", {"Value": '{"city":"Graz"}', "Value format": "schema"}, "Send the record")
    sees("AVRO with schema 2", "00 00 00 00 02 08 47")
    go("Messages", {"JSON path": "$.city", "Equals": "Graz"}, "Search")
    sees("1 found", '{"city":"Graz"}')


def administration():
    go("Configuration", "retention.ms", {"New value": "soon"}, "Preview")
    sees("New value: The cluster rejected the request")
    go({"New value": "7"}, "Preview")
    sees("to 7 (7 ms) can delete records. It deletes up to 63 existing records")
    go({"New value": "86400000"})
    assert ("Apply the change" in text()) != SCRIPTS
    go("Preview" if SCRIPTS else "Apply the change")
    sees("- retention.ms=604800000 (7 days) + retention.ms=86400000 (24 h)")
    go("Apply the change")
    sees_soon("(24 h) dynamic config")
    go("Partitions", "Add partitions", {"Total number of partitions": "4"}, "Add the partitions")
    go("Delete records", {"Partition": "0", "Before offset": "10"}, "Preview", "Delete 10 records")
    assert sh("kcat -Cq -b $KLAMM_BOOTSTRAP_SERVER -t orders -p 0 -c 1 -f %o") == "10"
    go("Clients", "Brokers", "Configuration of all brokers", "Brokers", "Broker 1", "Configuration")
    go("Users", "Add a user", {"Name": "ann", "Password": "secret", "Confirm the password": "secret"}, "Set the password")
    go("ACLs", "Add an ACL", {"Principal": "ann", "Resource name": "ord", "Pattern type": "PRE"}, "Add the ACL")
    go("Check a permission", {"Principal": "ann", "Operation": "DESCRIBE", "Resource name": "orders"}, "Check")
    sees("Allowed by this ACL", "READ TOPIC ord PREFIXED")
    go("ACLs", "Delete", "Delete the ACL", "Users", "Delete", "Delete the user")
    sees_soon("0 SCRAM users")
    go("Topics", "Size", "orders", "Delete the topic", {"Type the topic name to confirm": "orders"}, "Delete the topic")
    assert "orders" not in sh("klamm topic list")


def login():
    browser.get(serve("--secure --set listeners=SASL_SSL://127.0.0.1:0 --set log.dirs=guarded").banner["console"] + "c/local/users")
    password = re.search("password=(.*)", open("klamm-secure/kcat.conf").read())[1]
    go({"Username": "admin", "Password": "wrong"}, "Log in", {"Password": password}, "Log in")
    sees("1 SCRAM user")
    # The old password must work neither for others nor for the browser's session.
    admin = "--command-config klamm-secure/client.properties"
    sh(f"echo other | klamm user set admin {admin}; while klamm topic list {admin}; do :; done")
    Visitor(browser.current_url.split("c/local")[0]).log_in("admin", password).gives(401)
    soon(lambda: browser.refresh() or "Log in to local" in text())
    go({"Username": "admin", "Password": "other"}, "Log in", "Log out admin")
    sees("Log in to local")


browser.set_window_size(1280, 900)
first_topic(), stuck_group(), schemas(), administration(), login()
print(f"{len(audited)} pages audited")
