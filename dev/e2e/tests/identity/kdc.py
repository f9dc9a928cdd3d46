"""MIT's KDC on loopback, with all its files in the current directory, and a client that exposes each step of a login."""

import ctypes
import os
import socket
import struct
import subprocess
from pathlib import Path

from klamm_nodes import Process, free_port

MODULE = "com.sun.security.auth.module.Krb5LoginModule"
REALM = "KLAMM.TEST"
SKEW_S = 15


def jaas(principal, keytab=None):
    keytab = Path(f"{keytab or principal.split('/')[0]}.keytab").absolute()
    return f'{MODULE} required useKeyTab=true storeKey=true keyTab="{keytab}" principal="{principal}@{REALM}";'


class Kdc(Process):
    def __init__(self, host="127.0.0.1"):
        super().__init__("kdc", ["/usr/sbin/krb5kdc", "-n"], free_port())
        here = os.getcwd()
        addresses = " ".join(f"{address}:{self.port}" for address in {host, "127.0.0.1"})
        Path("krb5.conf").write_text(
            f"""
            [libdefaults]
            default_realm = {REALM}
            dns_lookup_kdc = false
            dns_lookup_realm = false
            dns_canonicalize_hostname = false
            qualify_shortname = ""
            rdns = false
            udp_preference_limit = 1
            clockskew = {SKEW_S}
            [realms]
            {REALM} = {{
                kdc = {host}:{self.port}
                kdc_listen = {addresses}
                kdc_tcp_listen = {addresses}
                database_name = {here}/principals
                key_stash_file = {here}/stash
            }}
            [logging]
            kdc = STDERR
            """.replace("\n" + " " * 12, "\n")
        )
        self.java_option = f"-Djava.security.krb5.conf={here}/krb5.conf"
        os.environ.update(
            KRB5_CONFIG=f"{here}/krb5.conf",
            KRB5_KDC_PROFILE=f"{here}/krb5.conf",
            KRB5CCNAME=f"FILE:{here}/tickets",
            KRB5RCACHEDIR=here,
        )

        subprocess.run(["/usr/sbin/kdb5_util", "create", "-s", "-P", "master"], check=True, capture_output=True)
        self.start().ready()

    def admin(self, *arguments):
        subprocess.run(["/usr/sbin/kadmin.local", *arguments], check=True, capture_output=True)

    def add(self, principal, keytab=None, lifetime_s=3600):
        self.admin("addprinc", "-randkey", "-maxlife", f"{lifetime_s} seconds", principal)
        self.admin("ktadd", "-k", f"{keytab or principal.split('/')[0]}.keytab", principal)

    def rotate(self, principal):
        """Replaces the keytab with one that has only a new key."""
        self.admin("ktadd", "-k", "next.keytab", principal)
        os.rename("next.keytab", f"{principal.split('/')[0]}.keytab")

    def kinit(self, principal, *options):
        subprocess.run(["kinit", *options, "-kt", f"{principal.split('/')[0]}.keytab", principal], check=True)


class Buffer(ctypes.Structure):
    _fields_ = (("length", ctypes.c_size_t), ("data", ctypes.c_void_p))

    @classmethod
    def of(cls, data):
        return ctypes.byref(cls(len(data), ctypes.cast(data, ctypes.c_void_p)))

    def read(self):
        return ctypes.string_at(self.data, self.length)


LIBRARY = ctypes.CDLL("libgssapi_krb5.so.2")


def gss(function, *arguments):
    assert getattr(LIBRARY, f"gss_{function}")(ctypes.byref(ctypes.c_uint32()), *arguments) == 0, function


def login_messages(service="kafka/localhost", choice=b"\1\0\0\0"):
    """Returns the two messages of the cached user. Like Java, this does not ask for mutual authentication."""
    name, context, ticket, wrapped = ctypes.c_void_p(), ctypes.c_void_p(), Buffer(), Buffer()
    text = service.encode()
    gss("import_name", Buffer.of(text), None, ctypes.byref(name))
    gss(
        "init_sec_context",
        None,
        ctypes.byref(context),
        name,
        None,
        0,
        0,
        None,
        None,
        None,
        ctypes.byref(ticket),
        None,
        None,
    )
    gss("wrap", context, 0, 0, Buffer.of(choice), None, ctypes.byref(wrapped))
    return [ticket.read(), wrapped.read()]


class Connection:
    """A connection that has selected GSSAPI."""

    def __init__(self, port, handshake_version=1):
        with socket.create_connection(("127.0.0.1", port), timeout=60) as connected:
            self.stream = connected.makefile("rwb")
        self.handshake(handshake_version)

    def handshake(self, version=1):
        assert self.call(17, version, b"\0\6GSSAPI")[:2] == b"\0\0"

    def send(self, frame):
        self.stream.write(struct.pack(">i", len(frame)) + frame)
        self.stream.flush()

    def receive(self):
        return self.stream.read(int.from_bytes(self.stream.read(4)))

    def call(self, api, version, body=b""):
        self.send(struct.pack(">hhih", api, version, 0, 0) + body)
        return self.receive()[4:]

    def authenticate(self, messages):
        """Returns the broker's error message, if any."""
        for message in messages:
            response = self.call(36, 1, struct.pack(">i", len(message)) + message)
            code, length = struct.unpack(">hh", response[:4])
            if code != 0:
                return response[4 : 4 + length].decode()
        return None

    def is_served(self):
        try:
            return self.call(3, 1, bytes(4)) != b""
        except ConnectionError:
            return False
