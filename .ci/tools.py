"""Installs the programs that the tests do not install themselves. Each function returns the variables with which a test finds them."""

import os
import shutil
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TOOLS = ROOT / "target/tools"
LATEST_RELEASE = "af665b62"

Variables = dict[str, str]


def run(*command: str | Path, cwd: Path = ROOT, **variables: str) -> None:
    subprocess.run(command, cwd=cwd, env=os.environ | variables, stdin=subprocess.DEVNULL, check=True, timeout=3600)


def apt_get(*arguments: str, cwd: Path = ROOT) -> None:
    sudo = [] if os.getuid() == 0 else ["sudo", "-n"]
    command = [*sudo, "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq", "-o", "DPkg::Lock::Timeout=300"]
    run(*command, "update")
    run(*command, *arguments, cwd=cwd)


def install_packages(**packages: str) -> None:
    """Installs Debian packages. Each keyword is a program, and its value is the package that has it."""
    if missing := [package for program, package in packages.items() if not shutil.which(program)]:
        apt_get("install", "-y", "--no-install-recommends", *missing)


def unpack_programs(package: str, *paths: str) -> Variables:
    """Takes programs out of a Debian package. Installing it would start its server."""
    directory = TOOLS / package
    if not (directory / "bin").exists():
        shutil.rmtree(directory, ignore_errors=True)
        (directory / "links").mkdir(parents=True)
        apt_get("download", "-o", "APT::Sandbox::User=root", package, cwd=directory)
        run("dpkg", "--extract", *directory.glob("*.deb"), directory / "files")
        for path in paths:
            (directory / "links" / Path(path).name).symlink_to((directory / "files" / path).resolve(strict=True))
        (directory / "links").rename(directory / "bin")
    return {"PATH": f"{directory / 'bin'}:{os.environ['PATH']}"}


def from_conda_forge(name: str, program: str, *packages: str) -> str:
    """Installs packages in a directory of their own unless it has the program, and returns the program's path."""
    prefix = TOOLS / name
    if not (prefix / program).exists():
        run("micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge", "--prefix", prefix, *packages)
    return str(prefix / program)


def prometheus() -> Variables:
    return unpack_programs("prometheus", "usr/bin/prometheus", "usr/bin/promtool")


def rabbitmqadmin() -> Variables:
    """Both versions: the script of RabbitMQ 3, and the Rust program that has replaced it."""
    root = TOOLS / "rabbitmqadmin"
    if not (root / "bin/rabbitmqadmin").exists():
        # An unoptimised build is quick. Some commands would fail its debug assertions.
        profile = {"CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_PROFILE_DEV_DEBUG_ASSERTIONS": "false"}
        run("cargo", "install", "--quiet", "--debug", "--locked", "--root", root, "rabbitmqadmin@2.35.0", cwd=ROOT, **profile)
    return unpack_programs("rabbitmq-server", "usr/bin/rabbitmqadmin") | {"RABBITMQADMIN_V2": str(root / "bin/rabbitmqadmin")}


def peers() -> Variables:
    """RabbitMQ, Mosquitto and HAProxy."""
    rabbitmq = from_conda_forge("rabbitmq", "bin/rabbitmq-server", "--file", "compat-tests/tests/rabbitmq/tools.txt")
    # The list of Mosquitto's differences is for this version. Debian's is older.
    mosquitto = from_conda_forge("mosquitto", "sbin/mosquitto", "mosquitto=2.0.20")
    install_packages(haproxy="haproxy")
    return {"RABBITMQ_SERVER": rabbitmq, "MOSQUITTO": mosquitto}


def site_tools() -> Variables:
    install_packages(haproxy="haproxy", ip="iproute2", openssl="openssl")
    return prometheus()


def debian_root(name: str, release: str, *packages: str, then: str = "true") -> None:
    """Installs Debian in a directory unless that exists, and runs the command `then` in it."""
    root, draft = TOOLS / name, TOOLS / f"{name}.new"
    if not root.exists():
        shutil.rmtree(draft, ignore_errors=True)
        TOOLS.mkdir(parents=True, exist_ok=True)
        run("debootstrap", "--variant=minbase", *([f"--include={','.join(packages)}"] if packages else []), release, draft)
        run("chroot", draft, "sh", "-ec", then)
        draft.rename(root)


def machine() -> Variables:
    """The root file system of the machines in compat-tests/deployments."""
    install_packages(debootstrap="debootstrap", ip="iproute2")
    packages = """
        systemd procps iproute2 init-system-helpers ca-certificates docker.io docker-cli docker-compose iptables nftables conntrack
        catatonit etcd-server containerd runc containernetworking-plugins
    """
    download = "apt-get -qq update && apt-get -qq install --yes --download-only --no-install-recommends rabbitmq-server"
    debian_root("machine", "trixie", *packages.split(), then=download)
    return {}


def image_tools() -> Variables:
    install_packages(buildah="buildah", debootstrap="debootstrap")
    debian_root("debian", "bookworm")
    return {}


def cargo_deb() -> Variables:
    install_packages(**{"dpkg-shlibdeps": "dpkg-dev"})
    root = TOOLS / "cargo-deb"
    if not (root / "bin/cargo-deb").exists():
        # Only the compression needs optimisation, and a library in C does that.
        run("cargo", "install", "--quiet", "--debug", "--locked", "--root", root, "cargo-deb", CARGO_PROFILE_DEV_DEBUG="0", CFLAGS="-O2")
    return {"PATH": f"{root / 'bin'}:{os.environ['PATH']}"}


def kubernetes() -> Variables:
    packages = [f"kubernetes-{name}=1.34.3" for name in ("server", "node", "client")]
    from_conda_forge("kubernetes", "bin/kubelet", *packages, "kubernetes-helm=4.2.0", "coredns=1.8.4")
    return {}


def latest_release() -> Variables:
    """Builds the latest release from the history of the repository, unless COMPAT_RELEASED has it or the history is incomplete."""
    has_commit = subprocess.run(["git", "cat-file", "-e", LATEST_RELEASE], cwd=ROOT, capture_output=True).returncode == 0
    if "COMPAT_RELEASED" in os.environ or not has_commit:
        return {}
    packed, source = TOOLS / "released" / LATEST_RELEASE / "leveret.zst", TOOLS / "released-source"
    if not packed.exists():
        shutil.rmtree(source, ignore_errors=True)
        source.mkdir(parents=True)
        packed.parent.mkdir(parents=True, exist_ok=True)
        run("git", "archive", "--output", source / "source.tar", LATEST_RELEASE)
        run("tar", "--extract", "--file", "source.tar", cwd=source)
        run("cargo", "build", "--quiet", "--locked", "--target-dir", "target", cwd=source, CARGO_PROFILE_DEV_DEBUG="0")
        run("zstd", "--quiet", source / "target/debug/leveret", "-o", packed)
        shutil.rmtree(source)
    return {"COMPAT_RELEASED": str(TOOLS / "released")}
