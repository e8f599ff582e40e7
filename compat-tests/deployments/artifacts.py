"""Builds the packages or the images of this tree and of the latest release, around binaries that exist already, in $ARTIFACTS."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tools import LATEST_RELEASE, TOOLS, run

ARTIFACTS = Path(os.environ["ARTIFACTS"])
# The place at which `cargo deb` expects the program.
PROGRAM = "target/dist/leveret"


def unpack_sources(binary: str) -> dict[str, Path]:
    """Returns the trees `old` and `new`, each with its program."""
    old, new = ARTIFACTS / "old", ARTIFACTS / "new"
    for tree in old, new:
        (tree / PROGRAM).parent.mkdir(parents=True)
    run("sh", "-ec", f"git archive {LATEST_RELEASE} | tar -xC {old}; git ls-files -z | tar -c --null -T - | tar -xC {new}")
    run("zstd", "--quiet", "--decompress", Path(os.environ["COMPAT_RELEASED"]) / LATEST_RELEASE / "leveret.zst", "-o", old / PROGRAM)
    (old / PROGRAM).chmod(0o755)
    run("strip", "-o", new / PROGRAM, binary, cwd=Path.cwd())
    return {"old": old, "new": new}


def buildah(*arguments: str | Path) -> None:
    storage = ["--root", ARTIFACTS / "storage", "--runroot", ARTIFACTS / "run", "--storage-driver", "vfs"]
    variables = os.environ | {"BUILDAH_ISOLATION": "chroot"}
    subprocess.run(["buildah", *storage, *arguments], env=variables, stdout=subprocess.DEVNULL, check=True, timeout=600)


def image_from_directory(name: str, source: Path, target: str, *configuration: str) -> None:
    buildah("from", "--name", "draft", "scratch")
    buildah("copy", "--quiet", "draft", source, target)
    buildah("config", "--env", "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", *configuration, "draft")
    buildah("commit", "--quiet", "--rm", "draft", f"localhost/{name}")


def export(name: str) -> None:
    buildah("push", "--quiet", f"localhost/{name}", f"docker-archive:{ARTIFACTS}/{name.replace(':', '-')}.tar:localhost/{name}")


def build_images(trees: dict[str, Path]) -> None:
    image_from_directory("debian", TOOLS / "debian", "/")
    for tag, tree in trees.items():
        image_from_directory("program", tree / PROGRAM, "/usr/local/bin/leveret")
        # The first stage keeps only its FROM line. The default format, OCI, has no health check.
        text = re.sub(r"(?s)( AS build\n).*?\n(FROM )", r"\1\2", (tree / "docker/Dockerfile").read_text())
        (tree / "Dockerfile").write_text(text)
        bases = ["--build-arg", "BUILD_IMAGE=localhost/program", "--build-arg", "RUN_IMAGE=localhost/debian"]
        buildah("build", "--quiet", "--format", "docker", "--pull-never", *bases, "--tag", f"localhost/leveret:{tag}", tree)
        export(f"leveret:{tag}")
    # Kubernetes holds a pod's namespaces with this image.
    image_from_directory("pause:1", TOOLS / "machine/usr/bin/catatonit", "/pause", "--entrypoint", '["/pause", "-P"]')
    export("pause:1")
    shutil.rmtree(ARTIFACTS / "storage")


if __name__ == "__main__":
    trees = unpack_sources(sys.argv[1])
    if sys.argv[2] == "package":
        for name, tree in trees.items():
            run("cargo", "deb", "--quiet", "--no-build", "--no-strip", "--fast", "--output", ARTIFACTS / f"{name}.deb", cwd=tree)
    else:
        build_images(trees)
