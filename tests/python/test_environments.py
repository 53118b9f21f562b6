"""What the wheel ships works with conda's Python and with the pytest of Ubuntu 22.04 and 24.04."""

import ast
import os
import re
import shutil
import subprocess
from pathlib import Path

import lunkeep
import pytest

HERE = Path(__file__).parent
PACKAGING = HERE.parents[1] / "packaging"
SHIPPED = [*(PACKAGING / "python/src").rglob("*.py"), *(PACKAGING / "examples").rglob("*.py")]

# conda-forge builds Python for an old glibc and old kernel headers.
NOT_IN_CONDA = re.compile(
    r"os\.(memfd_create|pidfd_open|copy_file_range|P_PIDFD|MFD_\w+|RWF_\w+)|signal\.pidfd_send_signal"
    r"|fcntl\.F_\w*SEAL\w*"
)
# Before adding a name, check that pytest 6.2.5 has it.
IN_OLDEST_PYTEST = re.compile(
    r"pytest\.(fixture|mark|param|raises|skip|fail|hookimpl|FixtureRequest|MonkeyPatch|TempPathFactory)"
    r"|request\.(node|module|config|param|addfinalizer|getfixturevalue)"
)


def unportable_names(source):
    tree = ast.parse(source, feature_version=(3, 9))
    if "from __future__ import annotations" in source:
        for node in ast.walk(tree):
            node.annotation = node.returns = None
    names = {ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    imports = (node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom))
    names |= {f"{node.module}.{alias.name}" for node in imports for alias in node.names}
    of_pytest = {name for name in names if re.fullmatch(r"(pytest|request)\.\w+", name) and "pytest" in source}
    return {*filter(NOT_IN_CONDA.fullmatch, names), *(it for it in of_pytest if not IN_OLDEST_PYTEST.fullmatch(it))}


def test_shipped_code_uses_only_portable_names():
    assert SHIPPED
    assert {path.name: names for path in SHIPPED if (names := unportable_names(path.read_text()))} == {}


def test_negative_control_unportable_names_are_found():
    source = "from os import pidfd_open\ndef f(config: pytest.Config): os.memfd_create(request.path)"
    assert unportable_names(source) == {"os.pidfd_open", "pytest.Config", "os.memfd_create", "request.path"}


@pytest.mark.skipif(os.environ.get("LUNKEEP_TIER") != "long", reason="tests/run --long")
@pytest.mark.skipif(not shutil.which("micromamba"), reason="needs micromamba")
@pytest.mark.parametrize(
    ("python", "packages"),
    [
        ("python=3.9", "pytest"),
        ("python=3.10", "pytest==6.2.5 pluggy==0.13.0"),
        ("python=3.12", "pytest==7.4.4 pluggy==1.4.0"),
        ("python", "pytest"),
    ],
)
def test_plugins_and_example_work_in_conda(python, packages, tmp_path):
    def run(*command, **variables):
        subprocess.run(command, env={**os.environ, **variables}, cwd=tmp_path, timeout=300, check=True)

    prefix = tmp_path / "conda"
    run("micromamba", "create", "-qy", "-p", prefix, "--override-channels", "-c", "conda-forge", python, "pip")
    run(prefix / "bin/pip", "install", "-q", *packages.split())
    plugins = ["-p", "lunkeep.pytest_plugin", "-p", "lunkeep.lab.pytest_plugin", "-p", "no:cacheprovider"]
    marker = f"{HERE}/test_fixtures.py::test_marker_finds_configuration_beside_test"
    run(
        *(prefix / "bin/pytest", "-W", "error", *plugins, PACKAGING / "examples/test_journal.py", marker),
        PYTHONPATH=str(PACKAGING / "python/src"),
        LUNKEEP_PROGRAMS=str(lunkeep.program("lunkeep-target").parent),
    )
    shutil.rmtree(prefix)
