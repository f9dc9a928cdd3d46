"""Tests TLS, connection parameters and deadlines with a real server."""

import os
import pathlib
import shutil
import subprocess

from harness import Broker, KlammWorker, Postgres
from klamm_nodes import free_port, wait_until

AUTHORITY = "basicConstraints=critical,CA:true"


def openssl(arguments):
    subprocess.run(["openssl", *arguments.split()], check=True, capture_output=True)


def issue(name, common_name, issuer=None, extensions=None, options="-days 2"):
    """Without extensions, OpenSSL before 3.2 creates version 1. NAME.chain includes the issuers."""
    key = "rsa:2048" if name in ("root", "client") else "ec -pkeyopt ec_paramgen_curve:P-256"
    openssl(f"req -new -nodes -newkey {key} -keyout {name}.key -subj /CN={common_name} -out request")
    signer = f"-CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial" if issuer else f"-signkey {name}.key"
    if extensions:
        pathlib.Path("extensions").write_text(extensions)
        options += " -extfile extensions"
    openssl(f"x509 -req -in request -text {signer} {options} -out {name}.crt")

    issuers = pathlib.Path(f"{issuer}.chain").read_text() if issuer else ""
    pathlib.Path(f"{name}.chain").write_text(pathlib.Path(f"{name}.crt").read_text() + issuers)


def reload(**settings):
    loaded_at = database.sql("select pg_conf_load_time()")
    changes = "".join(f"alter system set {key} = '{value}';" for key, value in settings.items())
    database.sql(changes + "select pg_reload_conf()")
    wait_until("the server has reloaded", lambda: database.sql("select pg_conf_load_time()") != loaded_at)


def serve(name, **settings):
    for file in f"{name}.chain", f"{name}.key", "root.crt":
        copy = shutil.copy(file, database.folder / "data")
        if database.user:
            shutil.chown(copy, database.user)
    reload(ssl="on", ssl_cert_file=f"{name}.chain", ssl_key_file=f"{name}.key", ssl_ca_file="root.crt", **settings)


def errors(parameters, host="localhost", user="postgres"):
    url = f"postgresql://{host}:{database.port}/postgres?{parameters}"
    return " ".join(worker.errors(database.sink("t", {"connection.url": url, "connection.user": user})).values())


def certificates_without_extensions_are_verified():
    issue("server", "localhost", "root")
    openssl("x509 -in root.crt -outform DER -out root.der")
    for version in "TLSv1.2", "TLSv1.3":
        serve("server", ssl_max_protocol_version=version)
        for parameters in "", "sslmode=require", "ssl=true&sslrootcert=root.der", "sslrootcert=system":
            assert not (error := errors(parameters)), (parameters, error)
    assert not errors("sslmode=verify-ca&sslrootcert=root.crt", "127.0.0.1")
    assert "not valid for name" in errors("sslrootcert=system", "127.0.0.1")

    issue("middle", "middle", "root", AUTHORITY)
    issue("namesake", "root", None, AUTHORITY)
    issue("limited", "limited", "root", f"{AUTHORITY}\nnameConstraints=permitted;DNS:example.test")
    for issuer, extensions, options, expected in [
        ("middle", None, "-days 2 -sha384", ""),
        ("root", None, "-days 2 -sha512 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest", ""),
        ("root", "subjectAltName=IP:127.0.0.1", "-days 2", ""),
        ("root", "subjectAltName=DNS:example.test", "-days 2", "not valid for name"),
        ("root", None, "-days -1", "Expired"),
        ("limited", None, "-days 2", "NameConstraintViolation"),
        ("namesake", None, "-days 2", "Signature"),
        ("server", None, "-days 2", "invalid peer certificate"),
        (None, None, "-days 2", "UnknownIssuer"),
    ]:
        issue("leaf", "localhost", issuer, extensions, options)
        serve("leaf")
        error = errors("sslrootcert=system&channel_binding=require")
        assert expected in error if expected else not error, (issuer, options, error)

    issue("own", "127.0.0.1")
    serve("own")
    assert not errors("sslmode=verify-full&sslrootcert=own.crt", "127.0.0.1")


def clients_authenticate_with_keys_in_every_format():
    rules = database.folder / "data/pg_hba.conf"
    rules.write_text("hostssl all holder all cert\nhost all plain all password\n" + rules.read_text())
    database.sql("create user holder superuser; create user plain")
    reload()

    issue("client", "holder", "root")
    openssl("pkcs8 -topk8 -in client.key -outform DER -nocrypt -out client.pk8")
    for name, cipher in ("aes", "-v2 aes256"), ("des", "-v1 PBE-SHA1-3DES"):
        openssl(f"pkcs8 -topk8 -in client.key -outform DER {cipher} -passout pass:phrase -out {name}.pk8")
    openssl("pkcs12 -export -in client.crt -inkey client.key -passout pass:phrase -out client.p12")
    for key in "client.key", "client.pk8", "aes.pk8", "des.pk8":
        assert not (error := errors(f"sslcert=client.crt&sslkey={key}&sslpassword=phrase", user="holder")), error
    assert not errors("sslkey=client.p12&sslpassword=phrase", user="holder")
    assert "sslpassword does not decrypt" in errors("sslcert=client.crt&sslkey=aes.pk8", user="holder")

    for parameters, user in [
        ("sslmode=disable", "postgres"),
        ("", "plain"),
        ("sslcert=client.crt&sslkey=client.key", "holder"),
    ]:
        assert "channel binding is required" in errors(f"channel_binding=require&{parameters}", user=user)


def the_primary_is_chosen_and_its_session_is_prepared():
    standby = database.standby()
    database.sql("create table seen (settings text primary key)")
    names = ["application_name", "work_mem", "transaction_timeout", "idle_session_timeout"]
    values = ", ".join(f"current_setting('{name}')" for name in names)
    settings = {
        "database.hostname": f"127.0.0.1:{free_port()},127.0.0.1:{standby.port},127.0.0.1",
        "driver.ApplicationName": "mine",
        "database.options": "-c work_mem=7MB -c transaction_timeout=1h -c idle_session_timeout=1h",
        "database.initial.statements": f"insert into seen select concat_ws(';;', {values}) on conflict do nothing",
    }
    worker.create("hosts", database.source("hosts", settings))
    broker.reader("hosts.public.seen").read(1)
    assert database.sql("table seen") == "mine;7MB;0;0"
    assert "is not a standby" in errors("target_session_attrs=standby")


def a_statement_is_ended_at_its_limit():
    settings = {"database.initial.statements": "select pg_sleep(3600)", "database.query.timeout.ms": "200"}
    assert "which is the limit" in str(worker.errors(database.source("slow", settings)))
    sleepers = "select pid from pg_stat_activity where wait_event = 'PgSleep'"
    wait_until("the backend has ended", lambda: not database.sql(sleepers))


issue("root", "root", None, AUTHORITY)
os.environ["SSL_CERT_FILE"] = "root.crt"
os.environ.pop("SSL_CERT_DIR", None)
broker = Broker()
database = Postgres(newest=True)
providers = {"config.providers": "file", "config.providers.file.param.allowed.paths": os.getcwd()}
worker = KlammWorker(broker, settings=providers)

certificates_without_extensions_are_verified()
clients_authenticate_with_keys_in_every_format()
the_primary_is_chosen_and_its_session_is_prepared()
a_statement_is_ended_at_its_limit()
