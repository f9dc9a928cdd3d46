"""One table of users and pages, for the console at $URL or for `klamm console` beside the logins at $LOGINS.

Against Apache Kafka it is Kafka's authorizer that answers. Each user's password is `secret`.
"""

from stage import *

sh("""
for name in t hidden; do klamm topic create $name; seq 3 | klamm produce $name; klamm group reset g --topic $name --to 1 --yes; done
klamm group reset hidden --topic t --to 1 --yes
klamm acl add --allow looker --operation describe --topic t --group g --cluster
klamm acl add --allow reader --operation read --topic t --group g
klamm acl add --allow writer --operation write --topic t
klamm acl add --allow owner --operation all --topic t --group g --cluster
printf '%s\n' security.protocol=SASL_PLAINTEXT sasl.{mechanism=PLAIN,username=root,'password=${env:ROOT}'} bootstrap.servers=$LOGINS > root
""")
os.environ["ROOT"] = "secret"
inherit = "--set=klamm.cluster.local.schema.registry.{basic.auth.credentials.source=SASL_INHERIT,url=%s}"
URL = os.environ.get("URL") or console("--command-config root " + inherit % registry("--command-config root"))
ALL = "nobody looker reader writer owner"
root, *visitors = [Visitor(URL).log_in(user, "secret").gives(200) for user in ["root", *ALL.split()]]
for subject in ("t-value", "hidden-value"):
    root.ask("new-schema").send(subject=subject, schema=ORDER).send().gives(200, "Registered the schema")
soon(lambda: [it["lag"] for it in root.json("groups?sort=lag")["groups"]] == [4, 2])

for visitor, user, lag in zip(visitors, ALL.split(), [None, 2, 2, None, 2]):
    api = Visitor(URL, f"{user}:secret")
    assert (api.json("/v3/kafka/local/consumer/g/lag")["status"]["totallag"] or None) == lag, user
    assert "hidden" not in api.ask("/metrics/lag").gives(200).text + api.ask("/v3/kafka/local/topic").text, user
    assert not [it for it in api.json("groups")["groups"] if it["group"] == "hidden" and it["lag"]], user
    assert not [path for path in ("", "topics", "topics/t", "groups/g", "schemas") if "hidden" in str(api.json(path))], user
assert "log directories: not authorized" in visitors[2].ask("").text and "allow Describe on every topic" in visitors[4].ask("").text
root.ask("acls/new").send(principal="far", name="far", host="::1").gives(200, "0:0:0:0:0:0:0:1")

# The page, the forms that are sent from it, and who gets through.
for path, forms, allowed in [
    *[(path, [], ALL) for path in ("", "topics", "groups", "brokers", "brokers/1", "schemas")],
    *[(path, [], "") for path in ("topics/hidden", "topics/hidden/messages/0/0", "groups/hidden", "schemas/hidden-value")],
    *[(path, [], "looker reader writer owner") for path in ("topics/t", "schemas/t-value")],
    *[(f"topics/t/messages{rest}", [], "reader owner") for rest in ("", "/0/0", "/0/0?download=value")],
    *[(path, [], "looker owner") for path in ("acls", "acls/check?principal=a&name=t", "users", "clients")],
    *[(path, [], "owner") for path in ("configs/topic/t", "configs/broker/1")],
    ("groups/g", [], "looker reader owner"),
    ("groups/g/reset?to=latest", [{}], "reader owner"),
    ("topics/t/produce", [{"value": "x"}], "writer owner"),
    ("topics/t/messages/0/0/again", [{}], "owner"),
    ("new-schema", [{"subject": "t-key", "schema": ORDER.replace("[", '[{"name":"USER","type":"int","default":0},')}, {}], "writer owner"),
    ("schemas/t-key/compatibility", [{"level": "FULL"}], "owner"),
    ("schemas/t-key/delete", [{}], "owner"),
    ("configs/topic/t/retention.ms", [{"value": "99999999"}, {}], "owner"),
    ("new-topic", [{"name": "new"}], "owner"),
    ("topics/t/partitions", [{"count": 9}], "owner"),
    ("topics/t/delete-records?before=1", [{}], "owner"),
    ("acls/new", [{"principal": "x", "name": "x"}], "owner"),
    ("users/set", [{"name": "x", "password": "y", "repeated": "y"}], "owner"),
    ("users/delete?name=x", [{}], "owner"),
    ("groups/g/delete", [{}], "owner"),
    ("topics/t/delete", [{"name": "t"}], "owner"),
]:
    Visitor(URL).ask(path).gives(401)
    for visitor, user in zip(visitors, ALL.split()):
        visitor.ask(path)
        for fields in forms:
            visitor.send(**{name: str(value).replace("USER", user) for name, value in fields.items()})
        # Who may write and not read is told that it is written, on the page of a record that they may not see.
        is_through = 'class="note good"' in visitor.text if forms else visitor.status == 200
        assert is_through if user in allowed else not is_through and visitor.status == 403, (path, user, visitor.text[-900:])

sh("klamm topic create t; klamm acl add --allow '*' --operation delete --group all; klamm acl add --allow lookerin --operation read --group g")
assert {it["principal"] for it in root.json("acls?user=looker")["acls"]} == {"User:looker", "User:*"}
soon(lambda: "You need WRITE on the topic t" in visitors[1].ask("topics/t/produce").send(value="x").text)

# Nothing of the monitor's login is lent.
for user, password in [("root", ""), ("", ""), ("root", "${env:ROOT}"), ("root", "secret ")]:
    Visitor(URL).log_in(user, password).gives(401, "rejected these credentials")
Visitor(URL).ask("/metrics/lag").gives(401)
Visitor(URL, "root:secret").ask("new-topic").send(name="a").gives(401)
action, old = root.ask("new-topic").form()
visitors[1].ask("logout", {"token": "old"}).gives(401)
root.ask("logout", old).gives(401).log_in("root", "secret").ask(action, old | {"name": "a"}).gives(403, "this form has expired")
