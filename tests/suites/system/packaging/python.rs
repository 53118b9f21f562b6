//! The Python module, and the files that `packaging/build-release` makes.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::manual;
use lunkeep_tests::target::Folder;

use super::install::serves_a_disk;
use crate::packaging::{PROGRAMS, repository, run};

/// Makes the directory `bin` with the programs under their installed names.
fn link_programs(folder: &Folder) {
    fs::create_dir(folder.file("bin")).unwrap();
    symlink(PROGRAMS.target, folder.file("bin/lunkeep-target")).unwrap();
    symlink(PROGRAMS.initiator, folder.file("bin/lunkeep-initiator")).unwrap();
}

/// Runs the Python module's tests and the examples in docs/programming/python.md.
fn run_tests(mut pytest: Command, folder: &Folder) {
    pytest.args(["-q", "-W", "error", "-p", "no:cacheprovider"]).env("PYTHONDONTWRITEBYTECODE", "1");
    // The suite `lab` runs the tests that boot guests. A relative glob would start at `folder`.
    pytest
        .arg(repository().join("tests/python"))
        .arg("--ignore-glob=/*/test_lab*")
        .current_dir(folder.path());
    let page = fs::read_to_string(repository().join("docs/programming/python.md")).unwrap();
    let examples: String = page.split("```").filter_map(|block| block.strip_prefix("python\n")).collect();
    assert!(examples.contains("def test_"), "{page}");
    pytest.arg(folder.write("test_example.py", examples)).env("PATH", foreign::path());
    run(&mut pytest, 600).expect_success();
}

#[test]
#[ignore = "system tier"]
fn python_module_and_pytest_fixtures_pass_their_tests() {
    if !foreign::available(&["pytest"]) {
        return;
    }
    let folder = Folder::new();
    link_programs(&folder);
    let mut pytest = foreign::command("pytest");
    pytest.args(["-p", "lunkeep.pytest_plugin"]).env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1");
    pytest.env("PYTHONPATH", repository().join("packaging/python/src"));
    pytest.env("LUNKEEP_PROGRAMS", folder.file("bin"));
    run_tests(pytest, &folder);
}

/// Builds a guest, boots it with each of the three installed commands, and runs two examples.
fn lab_works_for_an_ordinary_user(folder: &Folder) {
    // The system's Python, because the caller's may be in a private directory.
    let script = r#"/usr/bin/python3 -m venv --without-pip user
        venv/bin/pip -q --python user/bin/python install out/*.whl pytest
        chmod 755 . && mkdir -m 777 home && cd home
        as=(env -i PATH="$0:/usr/bin:/bin" HOME="$PWD")
        ((EUID)) || as=(setpriv --reuid 65534 --regid 65534 --clear-groups "${as[@]}")
        for bin in user/bin tar/bin deb/usr/bin; do
            "${as[@]}" ../$bin/lunkeep-lab run -- 'sg_inq $DISK' | grep 'Virtual Disk'
        done
        "${as[@]}" ../user/bin/pytest -q -p no:cacheprovider ../user/share/doc/lunkeep/packaging/examples/test_{fencing,pacemaker}.py"#;
    let qemu = foreign::find("qemu-system-x86_64").unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-euo", "pipefail", "-c", script]).arg(qemu.parent().unwrap());
    run(shell.current_dir(folder.path()), 3000).expect_success();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn released_tarball_deb_and_wheel_can_serve_a_disk() {
        if !foreign::available(&["dpkg-deb", "objdump", "python3"]) {
            return;
        }
        let folder = Folder::new();
        link_programs(&folder);
        let script = r#""$0" --programs bin --out out
        (cd out && sha256sum --check SHA256SUMS)
        mkdir tar && tar -xf out/lunkeep-$1-*.tar.gz --strip-components=1 -C tar
        dpkg-deb -x out/lunkeep_$1-1_*.deb deb
        for link in {tar,deb/usr/lib/lunkeep}/tgt/{tgtd,tgtadm}; do $link --version | grep "^${link##*/} "; done
        python3 -m venv venv && venv/bin/pip install -q out/lunkeep-$1-*manylinux*.whl pytest pytest-xdist
        for bin in {tar,deb/usr,venv}/bin; do $bin/lunkeep-lab --version | grep -xF "lunkeep-lab $1"; done"#;
        let mut shell = Command::new("bash");
        shell.args(["-euc", script]).arg(repository().join("packaging/build-release"));
        run(shell.arg(env!("CARGO_PKG_VERSION")).current_dir(folder.path()), 1800).expect_success();
        for bin in ["tar/bin", "deb/usr/bin", "venv/bin"] {
            serves_a_disk(&folder.file(bin));
        }
        for root in ["tar", "deb/usr/share/doc/lunkeep", "venv/share/doc/lunkeep"] {
            manual::assert_links_resolve(&folder.file(root));
        }
        run_tests(Command::new(folder.file("venv/bin/pytest")), &folder);
        if foreign::available_for("lunkeep-lab", &["qemu-system-x86_64", "apt-get", "/usr/bin/python3"]) {
            lab_works_for_an_ordinary_user(&folder);
        }
    }
}
