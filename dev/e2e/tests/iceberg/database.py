"""Follows a PostgreSQL table into a bucket, with a migration midway, as a worker that has only the manual's ACLs."""

import os
import subprocess
from pathlib import Path

import duckdb
from harness import KLAMM, Broker, KlammWorker, Postgres, klamm
from klamm_nodes import free_address, wait_until, write_properties
from lakes import Lake

COLUMNS = "id, customer, total::text, extract(epoch from placed)::bigint, array_to_string(tags, '+'), state"


def allow(is_wanted):
    lines = filter(is_wanted, os.environ["GUIDE_ACLS"].splitlines())
    environment = os.environ | {
        "PATH": f"{Path(KLAMM).parent}:{os.environ['PATH']}",
        "KLAMM_BOOTSTRAP_SERVER": admin_address,
    }
    subprocess.run(["sh", "-ec", "\n".join(lines)], env=environment, check=True, capture_output=True)


def view_rows():
    engine = lake.duckdb()
    engine.sql(os.environ["GUIDE_VIEW"].replace("s3://lake/topics", lake.url))
    rows = engine.sql(f"select {COLUMNS} from orders order by id").fetchall()
    return "\n".join("|".join("" if it is None else str(it) for it in row) for row in rows)


def rows_in_table():
    try:
        return lake.duckdb().sql(f"select count(*) from iceberg_scan('{lake.url}/shop_public_orders')").fetchall()[0][0]
    except duckdb.Error:
        return 0


lake = Lake()
database = Postgres()
admin_address, login_address = free_address(), free_address()
broker = Broker(
    {
        "listeners": f"PLAINTEXT://{admin_address},SASL_PLAINTEXT://{login_address}",
        "sasl.enabled.mechanisms": "SCRAM-SHA-512",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    },
    address=admin_address,
)
klamm("user", "set", "connect", "-b", admin_address, stdin="secret-password")
broker.address = login_address
login = {
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "SCRAM-SHA-512",
    "sasl.username": "connect",
    "sasl.password": "secret-password",
}

klamm(
    "acl",
    "add",
    "--allow",
    "connect",
    "--operation",
    "read,write,create",
    "--topic",
    "klamm-connect-",
    "--prefixed",
    "-b",
    admin_address,
)
refused = klamm(
    "connect",
    "-b",
    login_address,
    write_properties("login.properties", login | {"listeners": "http://127.0.0.1:0"}),
    check=False,
)
assert "klamm-connect-configs" in refused.stderr and "needs DescribeConfigs on that topic" in refused.stderr, refused
allow(lambda line: "--group connect-" not in line)

database.sql("""
    create table orders (id int primary key, customer text, total numeric(8, 2), placed timestamptz, tags text[]);
    insert into orders select n, 'Zoë ' || n, n / 7.0, '2027-01-06'::date + n, array['a', n::text] from generate_series(1, 50) n;
""")
source = database.source("shop", {"connector.class": "postgres-source", "table.include.list": "public.orders"})
files = [
    write_properties(f"{name}.properties", config)
    for name, config in (("shop", source), ("lake", lake.sink("shop[.]public[.].*")))
]
worker = KlammWorker(broker, settings=login, files=files)
wait_until("the missing right is named", lambda: "needs Read on that group" in worker.log.read_text())
allow(lambda line: "--group connect-" in line)
worker.stop()
worker.start().ready()
wait_until("the snapshot is in the table", lambda: rows_in_table() == 50)

database.sql("""
    update orders set total = total + 1 where id % 3 = 0;
    delete from orders where id % 10 = 0;
    alter table orders add column state text, alter column id type bigint;
    update orders set state = 'paid' where id < 6;
    insert into orders values (5000000000, 'large', 0.1, now()::date, '{}', 'new');
""")
wait_until("the changes are in the table", lambda: rows_in_table() >= 50 + 16 + 2 * 5 + 5 + 1)
assert view_rows() == database.sql(f"select {COLUMNS} from orders order by id"), view_rows()
