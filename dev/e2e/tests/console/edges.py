"""Wrong parameters, odd records, forms that are stale or foreign, closed ports, and clusters that are silent."""

import socket
import ssl

from stage import *

silent = socket.create_server(("127.0.0.1", 0))
far = f"--set klamm.clusters=far --set klamm.cluster.far.bootstrap.servers=127.0.0.1:{silent.getsockname()[1]}"
broker = serve(f"{far} --set message.max.bytes=104000000")
URL = broker.banner["console"]
visitor = Visitor(URL)
sh("klamm topic create t -p 2; seq 0 9 | klamm produce t -p 0; klamm group reset .. --topic t --to 2 --yes")


def offsets(query):
    return [it["offset"] for it in visitor.json(f"topics/t/messages?limit=3&{query}")["messages"]]


def parameters():
    for query, expected in [("", [9, 8, 7]), ("from=end:-2", [8, 9]), ("from=4&dir=older", [4, 3, 2]), ("from=time:1h", [0, 1, 2]), ("text=5", [5])]:
        assert offsets(query) == expected, query
    visitor.ask("topics/t/messages?from=never&key=kept").gives(400, 'value="kept"').gives(400, 'value="never" aria-invalid')
    pages = {
        "topics/t/messages?": "p from dir key text path equals limit resume",
        "topics/t/messages/0/1?": "download group headers",
        "topics?": "q sort topics",
        "groups/~../reset?to=offset&at=1&topic=t&": "topic p to at",
        "topics/t/delete-records?before=1&": "p before",
    }
    odd = ["-1", "9223372036854775807", "-8000000000000000", "end:-9223372036854775807", "%ff%00", "99999y", "k" * 40000]
    paths = [f"{page}{name}=%s" for page, names in pages.items() for name in names.split()]
    for path in paths + ["topics/%s", "topics/t/messages/%s/0", "topics/t/messages/0/%s", "groups/%s", "configs/broker/%s", "schemas/%s"]:
        for value in odd:
            assert visitor.ask(path % value).status in (200, 400, 404), (path, value[:30], visitor.text[-300:])


def forms():
    action, fields = visitor.ask("groups/~../reset?to=latest").form()
    for headers in [{"Origin": "http://127.0.0.1:1"}, {"Origin": "null"}, {"Sec-Fetch-Site": "cross-site"}]:
        visitor.ask(action, fields, headers).gives(403, "another site")
    Visitor(URL).ask("").ask(action, fields).gives(403, "this form has expired")
    visitor.ask(action, fields, {"Host": "elsewhere.example"}).gives(421)
    assert "Cluster local" not in visitor.ask("/", headers={"Host": "elsewhere.example"}).gives(200, "clients connect to").text
    visitor.ask(f"{action}?{urllib.parse.urlencode(fields)}").gives(200, "will skip 8 records")
    assert "note good" not in visitor.ask("topics?done=Forged&proof=x").text
    # What came after the preview is not skipped, and a preview counts once.
    sh("echo late | klamm produce t -p 0")
    visitor.ask(action, fields | {"to": "earliest"}).gives(409, "a field or the state has changed")
    visitor.ask(action, fields).gives(200, "t-0 from 2 to 10").ask(action, fields).gives(200, "t-0 from 2 to 10")
    visitor.ask(action, fields | {"once": "another tab"}).gives(409)
    assert len(re.findall('User:ANONYMOUS.*127.0.0.1.*t-0 from 2 to 10', open("log").read())) == 1
    # A correction after the preview gets its own preview.
    visitor.ask("configs/topic/t/retention.ms").send(value="7").send(value="8d").gives(409, "retention.ms=691200000")
    visitor.send().gives(200, "to 691200000")
    visitor.ask("configs/topic/t/retention.ms").send(value="1", unset="on")
    sh("klamm config unset topic t retention.ms --yes")
    visitor.send(unset="on").gives(409, 'name="unset" checked')
    visitor.ask("topics/t/delete-records?before=9").send(before="1").gives(409, "Delete 1 record")
    sh("klamm topic create u")
    action, fields = visitor.ask("topics/u/produce").form()
    for _ in range(2):
        visitor.ask(action, fields | {"value": "once"}).gives(200, "at offset 0")
    for principal, name in [("user:bob", "t"), ("User: bob", "t"), ("User:", "t"), ("bob", "sec*")]:
        visitor.ask("acls/new").send(principal=principal, name=name).gives(400, "No ACL was added")
    visitor.ask("topics/u/delete")
    sh("klamm topic delete u --yes; klamm topic create u")
    visitor.send(name="u").gives(409)


def records():
    visitor.ask("new-schema").send(subject="t-value", schema=ORDER).send()
    visitor.ask("new-schema").send(subject="t-value", schema=ORDER).gives(400, "is version 1 already")
    visitor.ask("new-schema").send(subject="u-value", schema='{"type":"bytes","logicalType":"decimal","precision":12,"scale":2}').send()
    for value, status in [('"19,99"', 400), ('"N/A"', 400), ('"19.99"', 200)]:
        visitor.ask("topics/u/produce").send(value=value, **{"value-format": "schema"}).gives(status)
    sh("klamm topic create big")
    visitor.ask("new-schema").send(subject="big-value", schema='{"type":"bytes","logicalType":"big-decimal"}').send()
    visitor.ask("topics/big/produce").send(value='"19.99"', **{"value-format": "schema"}).gives(400, "its encoded bytes")
    for value, why in [("AAAAAAF+", "00 00 00 00 01 7e"), ("AAAAAAk=", "40403")]:
        visitor.ask("topics/t/produce").send(value=value, p=0, **{"value-format": "base64"}).gives(200, "Decoding with a schema failed").gives(200, why)
    visitor.ask("topics/t/messages?path=city").gives(200, "2 records could not be decoded")
    visitor.ask("topics/_schemas/delete").gives(200, "holds the registry's schemas")
    visitor.ask("topics/__consumer_offsets/messages").gives(200, '"group":".."')
    large = b"<p>" * 33_333_333
    open("large", "wb").write(large)
    sh("kcat -b $KLAMM_BOOTSTRAP_SERVER -P -t t -p 1 -X message.max.bytes=104000000 large")
    assert len(visitor.ask("topics/t/messages/1/0").gives(200, "Format: text. Size: 95.4 MiB; only the beginning is shown").body) < 100 << 10
    assert visitor.ask("topics/t/messages/1/0?download=value").body == large
    assert (visitor.headers["Content-Type"], visitor.headers["Content-Disposition"][:10]) == ("application/octet-stream", "attachment")
    # A user has two slots. Neither download is cut off, though together they exceed the port's budget for unsent responses.
    stalled = [visitor.opener.open(visitor.base + "topics/t/messages/1/0?download=value") for _ in range(2)]
    visitor.ask("topics/t/messages/0/0?download=value").gives(503, "downloads")
    visitor.ask("topics/t/messages?text=late").gives(200, ">Continue<")
    assert [len(download.read()) for download in stalled] == [len(large)] * 2


def small_faults():
    now_ms = int(time.time() * 1000)
    visitor.ask("topics/u/produce").send(value="a\rb", headers="source=web", **{"value-format": "text"}).gives(200, 'data-copy=""a\\rb""')
    for query in "text=source%3Dweb", f"from={now_ms}":
        assert len(visitor.json(f"topics/u/messages?{query}")["messages"]) == 1, query
    assert sh("klamm consume u --from-beginning -e --value-format auto --readable --registry " + broker.banner["registry"]).endswith('"19.99"\na\nb\n')
    assert "incomplete: why" in sh("klamm produce u --json 2>&1 || true", "This export is incomplete: why\n")
    visitor.ask("topics/_schemas/produce").send(value="x").gives(200, "Send the record anyway")
    visitor.ask("new-topic").send(name="brief", settings="retention.ms=7").gives(200, "7 (7 ms)").send().gives(200, "Created topic")

    sh("printf %0900000d 1 | klamm produce u -X client.id=large; seq 200 | klamm produce u -X client.id=chatty -X batch.size=1")
    ranked = [it["client_id"] for it in visitor.json("clients?sort=produced")["clients"]]
    assert ranked.index("large") < ranked.index("chatty")
    assert re.search(r'produced_bytes_total{user="ANONYMOUS",client_id="large"} 900\d\d\d\n', visitor.ask("/metrics").text)


def queues():
    sh("""
    klamm topic create jobs; seq 0 9 | klamm produce jobs
    klamm config set group q share.auto.offset.reset=earliest klamm.share.retry.backoff.ms=1h
    klamm consume jobs --share q -n 10 --idle 2s --exec 'grep -qv [14]' || true
    """)
    soon(lambda: [it["lag"] for it in visitor.json("groups?q=q")["groups"]] == [2])
    assert visitor.json("groups/q")["facts"]["lag"] == json.loads(sh("klamm group describe q --output json"))["groups"][0]["lag"] == 2
    visitor.ask("groups/q/reset?to=earliest").gives(200, "skip 0 records and read 8 records again")
    visitor.ask("groups/q/reset?to=offset&at=2").gives(200, "skip 1 record and read 7 records again")
    sh("echo 9 | klamm produce jobs; klamm consume jobs --share q -n 1")
    visitor.send().gives(409, "read 8 records again")
    sh("klamm group delete q --yes")


def verdicts():
    soon(lambda: "Unreachable since" in visitor.ask("/").text)
    visitor.ask("/c/far/topics").gives(503, "has been unreachable since")
    sh("klamm group reset slow --topic t --to 0 --yes")
    visitor.ask("configs/topic/t/retention.ms").send(value=3600000).send()
    soon(lambda: "with unread records that will be deleted within a day" in visitor.json("")["title"])
    visitor.ask("topics/t/delete-records?p=0&before=3").send()
    soon(lambda: visitor.json("")["title"].count("Data is at risk: 1 group with records that were deleted before being read."))
    assert [it["group"] for it in visitor.json("groups?q=unread+records+deleted")["groups"]] == ["slow"]


def ports():
    sh("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -addext subjectAltName=IP:127.0.0.1 -keyout k -out c; cat k c > kc")
    reading = console("-b $KLAMM_BOOTSTRAP_SERVER --set klamm.console.anonymous=read --set klamm.lag.interval.ms=0 --set klamm.http.ssl.keystore.location=kc")
    reader = Visitor(reading, tls=ssl.create_default_context(cafile="c")).ask("topics/t").gives(200)
    assert "Delete" not in reader.text and "HttpOnly; SameSite=Strict; Path=/; Secure" in reader.headers["Set-Cookie"]
    reader.ask("topics/t/delete").gives(403).ask("").gives(200, "Some other risks could not be checked")
    banner = serve("--set log.dirs=outside --set klamm.http.listener=0.0.0.0:0").banner
    outsider = Visitor(banner["http"].split("metrics")[0].replace("0.0.0.0", "127.0.0.1"))
    assert [outsider.ask(path).status for path in ("/", "/metrics", "/readyz", "/metrics/lag", "/v3/kafka", "topics")] == [200] * 3 + [403] * 3
    outsider.gives(403, "klamm.console.anonymous")


parameters(), forms(), records(), small_faults(), queues(), verdicts(), ports()
assert "panicked" not in open("log").read()
