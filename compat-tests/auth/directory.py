"""A private OpenLDAP server with a small company in it."""

import socket
import subprocess

from processes import Server, free_port, wait_for

BASE = "dc=example,dc=com"
PEOPLE = f"ou=people,{BASE}"
GROUPS = f"ou=groups,{BASE}"
PASSWORD = "directory-password"
READER = f"cn=reader,{BASE}"
READER_PASSWORD = "reader-password"
ODD_USER = "o,dd+(us)er*"
# Each user's name, and its form in a DN.
USERS = {name: name for name in ["alice", "bob", "carol", "dave", "a.c", "jürgen"]} | {ODD_USER: r"o\,dd\+(us)er*"}


def person(name):
    return f"cn={USERS[name]},{PEOPLE}"


def group(name):
    return f"cn={name},{GROUPS}"


# `engineers` and `juniors` contain each other. The server hides the group `hidden`, and the members of `sealed`.
# It lets clients search `unlisted`, but leaves it out of every result.
MEMBERS = {
    "admins": [person("alice")],
    "staff": [group("engineers")],
    "engineers": [person("alice"), person(ODD_USER), group("juniors")],
    "juniors": [person("bob"), group("engineers")],
    "vhost-sales": [person("alice")],
    "hidden": [person("bob")],
    "sealed": [person("bob")],
    "unlisted": [person("bob")],
    **{f"around-{name}": [group(name)] for name in ["hidden", "sealed", "unlisted", "admins"]},
}


def entries():
    yield f"dn: {BASE}\nobjectClass: dcObject\nobjectClass: organization\no: Example\ndc: example"
    for unit in ["people", "groups"]:
        yield f"dn: ou={unit},{BASE}\nobjectClass: organizationalUnit\nou: {unit}"
    yield f"dn: {READER}\nobjectClass: person\ncn: reader\nsn: reader\nuserPassword: {READER_PASSWORD}"
    for name in USERS:
        yield (
            f"dn: {person(name)}\nobjectClass: inetOrgPerson\ncn: {name}\nsn: Smith\nuid: id-{name}\nuserPassword: {PASSWORD}\n"
            f"description: everyone\ndescription: team-{name}"
        )
    for name, members in MEMBERS.items():
        lines = "".join(f"\nmember: {member}" for member in members)
        yield f"dn: {group(name)}\nobjectClass: groupOfNames\ncn: {name}\nowner: {person('carol')}{lines}"
    yield f"dn: {group('banned')}\nobjectClass: posixGroup\ncn: banned\ngidNumber: 1\nmemberUid: alice"


class Directory(Server):
    def __init__(self, directory, authority, requires_tls=False):
        super().__init__(directory)
        self.port, self.tls_port, self.config = free_port(), free_port(), directory / "slapd.conf"
        # `bind_anon_dn` accepts any DN with an empty password, as Active Directory does.
        self.config.write_text(f"""
include /etc/ldap/schema/core.schema
include /etc/ldap/schema/cosine.schema
include /etc/ldap/schema/inetorgperson.schema
include /etc/ldap/schema/nis.schema
modulepath /usr/lib/ldap
moduleload back_mdb
allow bind_anon_dn
referral ldap://parent.invalid
TLSCertificateFile {authority.server_certificate}
TLSCertificateKeyFile {authority.server_key}
{"security tls=1" if requires_tls else ""}
database mdb
dbnosync
suffix "{BASE}"
directory {directory}
access to attrs=userPassword by * auth
access to attrs=sn by * none
access to dn.exact="{group("hidden")}" by * none
access to dn.exact="{group("sealed")}" attrs=member by * none
access to dn.exact="{group("unlisted")}" by * search
access to * by * read
""")
        subprocess.run(["/usr/sbin/slapadd", "-q", "-f", self.config], input="\n\n".join(entries()).encode() + b"\n", check=True)
        self.start()

    def start(self):
        urls = f"ldap://127.0.0.1:{self.port} ldaps://127.0.0.1:{self.tls_port}"
        self.launch(["/usr/sbin/slapd", "-f", self.config, "-h", urls, "-d", "stats"], "slapd starting")
        wait_for(self.is_listening, "slapd to listen")

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.tls_port)) == 0

    def settings(self):
        return {"auth_ldap.servers.1": "127.0.0.1", "auth_ldap.port": self.port, "auth_ldap.user_dn_pattern": "cn=${username}," + PEOPLE}
