"""The hosts' certificates, which are delivered as Kubernetes mounts a secret."""

import shutil
import socket
import ssl

from hosts import shell

REQUEST = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
FILES = {"cacertfile": "ca.crt", "certfile": "tls.crt", "keyfile": "tls.key"}


def settings(host, prefix):
    return {f"{prefix}.{key}": host.home / "tls" / name for key, name in FILES.items()}


def issue(host, serial):
    """Gives the host a certificate with this serial number, by swapping one symbolic link."""
    authority, mount = host.home.parent / "ca", host.home / "tls"
    version = mount / f"..{serial}"
    version.mkdir(parents=True)
    shell(f"""
        exec 2>/dev/null
        [ -f {authority}.crt ] ||
            {REQUEST} -days 365 -subj /CN=CA -keyout {authority}.key -out {authority}.crt -addext keyUsage=critical,keyCertSign
        cd {version}
        {REQUEST} -days 90 -subj /CN={host.name} -set_serial {serial} -keyout tls.key -out tls.crt -CA {authority}.crt \
            -CAkey {authority}.key -addext subjectAltName=DNS:{host.name} -addext basicConstraints=CA:FALSE
        chmod 644 tls.key
    """)
    shutil.copy(f"{authority}.crt", version / "ca.crt")
    (mount / "..data_tmp").symlink_to(version.name)
    (mount / "..data_tmp").replace(mount / "..data")
    for name in FILES.values():
        if not (mount / name).is_symlink():
            (mount / name).symlink_to(f"..data/{name}")


def presented_serial(host, port):
    context = ssl.create_default_context(cafile=host.home / "tls/ca.crt")
    context.load_cert_chain(host.home / "tls/tls.crt", host.home / "tls/tls.key")
    with socket.create_connection((host.name, port), 10) as plain, context.wrap_socket(plain, server_hostname=host.name) as connection:
        return int(connection.getpeercert()["serialNumber"], 16)
