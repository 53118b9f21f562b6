//! `lunkeep-lab` and its pytest fixtures, as users get them. The tests themselves are in `tests/python`.

use std::fs;
use std::os::unix::fs::symlink;

use lunkeep_tests::foreign;
use lunkeep_tests::lab::has_guest;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::target::Folder;

/// Runs a file of tests against the sources, with the `lunkeep-lab` of the tarball and the Debian package.
fn pytest(file: &str) {
    pytest_with(file, &[]);
}

/// As [`pytest`], with more options. Returns the output, or `None` if the test was reported as skipped.
fn pytest_with(file: &str, options: &[&str]) -> Option<String> {
    if !foreign::available(&["pytest"]) || !has_guest() {
        return None;
    }
    let (folder, programs, root) = (Folder::new(), lunkeep_tests::programs!(), foreign::root());
    symlink(programs.target, folder.file("lunkeep-target")).unwrap();
    symlink(programs.initiator, folder.file("lunkeep-initiator")).unwrap();
    let lab = folder.file("lunkeep-lab");
    run(foreign::command("bash").arg(root.join("packaging/build-lab")).arg(&lab), TIMEOUT).expect_success();
    let mut pytest = foreign::command("pytest");
    pytest.args(["-q", "-W", "error", "-p", "no:cacheprovider"]).env("PYTHONDONTWRITEBYTECODE", "1");
    pytest.args(["-p", "lunkeep.pytest_plugin", "-p", "lunkeep.lab.pytest_plugin"]);
    pytest.env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1").env("PYTHONPATH", root.join("packaging/python/src"));
    pytest.env("LUNKEEP_PROGRAMS", folder.path()).env("LUNKEEP_LAB", lab).env("PATH", foreign::path());
    // Where KVM hangs, finding that out would cost each process ten seconds.
    pytest.env("LUNKEEP_LAB_ACCEL", "tcg");
    pytest.args(options);
    Some(run(pytest.arg(root.join(file)).current_dir(folder.path()), TIMEOUT * 110).expect_success())
}

#[test]
#[ignore = "system tier"]
fn nodes_and_commands_pass_their_tests() {
    pytest("tests/python/test_lab.py");
}

#[test]
#[ignore = "system tier"]
fn nodes_share_a_network_and_reboot() {
    pytest("tests/python/test_lab_nodes.py");
}

fn cluster_example(name: &str) {
    let example = format!("packaging/examples/{name}");
    assert!(fs::read_to_string(foreign::root().join(&example)).unwrap().lines().count() <= 40);
    pytest(&example);
}

#[test]
#[ignore = "system tier"]
fn check_passes_its_tests() {
    pytest("tests/python/test_lab_check.py");
}

#[test]
#[ignore = "system tier"]
fn short_example_fences_a_paused_node() {
    let example = "packaging/examples/test_fencing.py";
    assert!(fs::read_to_string(foreign::root().join(example)).unwrap().lines().count() <= 25);
    pytest(example);
}

#[test]
#[ignore = "system tier"]
fn linux_uses_a_cd_rom() {
    if foreign::available(&["xorriso"]) {
        pytest("tests/python/test_lab_cd.py");
    }
}

mod long {
    use lunkeep_tests::report::table;

    use super::*;

    /// Runs the pair's tests that match `expression`, as for `pytest -k`, and reports the outages that they print.
    fn test_pair(expression: &str) {
        if let Some(output) = pytest_with("tests/python/test_lab_pair.py", &["-s", "-k", expression]) {
            table("outages of a pair", &output);
        }
    }

    #[test]
    #[ignore = "long tier"]
    fn clusters_survive_the_loss_of_a_node() {
        pytest("tests/python/test_lab_clusters.py");
    }

    #[test]
    #[ignore = "long tier"]
    fn pair_fails_over_repeatedly() {
        test_pair("failover_is_a_pause");
    }

    #[test]
    #[ignore = "long tier"]
    fn pair_survives_further_faults() {
        test_pair("not failover_is_a_pause");
    }

    #[test]
    #[ignore = "long tier"]
    fn cluster_example_fences_with_fence_scsi() {
        cluster_example("test_pacemaker.py");
    }

    #[test]
    #[ignore = "long tier"]
    fn cluster_example_fences_with_a_watchdog() {
        cluster_example("test_sbd.py");
    }
}
