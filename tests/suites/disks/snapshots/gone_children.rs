//! What a parent's records of missing children refuse, and when they are removed.

use std::fs;

use lunkeep_tests::foreign;
use lunkeep_tests::mount::Mount;

use super::unknown_children::write;
use super::*;

const GOLDEN: &str = "base/g.vhdx";

fn serve(folder: &Folder, arguments: &str) -> Target {
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0"]).args(arguments.split(' '));
    command.current_dir(folder.path());
    Target::start(command)
}

fn golden() -> Folder {
    let folder = Folder::new();
    folder.shell("mkdir base");
    PROGRAMS.target_in(&folder, &format!("image create --size 8M {GOLDEN}")).expect_success();
    folder
}

/// Creates and serves a clone in `directory`.
fn run_job(folder: &Folder, directory: &str, parent: &str) {
    fs::create_dir_all(folder.file(directory)).unwrap();
    let target = serve(folder, &format!("--disk {directory}/d.vhdx,from={parent}"));
    assert_eq!(target.document()["targets"][0]["luns"][0]["created"], true);
    target.stop();
}

/// Runs the only command in `message`, which must contain `expected`.
#[track_caller]
fn follow(folder: &Folder, message: &str, expected: &str) {
    let [_, command, _] = message.split('`').collect::<Vec<_>>()[..] else { panic!("{message}") };
    assert!(command.contains(expected) && message.trim().lines().count() <= 3, "{message}");
    folder.shell(&command.replace("lunkeep-target ", &format!("{} ", PROGRAMS.target)));
}

fn record_count(folder: &Folder) -> usize {
    fs::read_dir(folder.file("base/lunkeep-children")).unwrap().count()
}

fn attribute_count(folder: &Folder) -> usize {
    let mut names = vec![0; 1 << 16];
    let len = rustix::fs::listxattr(folder.file(GOLDEN), &mut names[..]).unwrap();
    String::from_utf8_lossy(&names[..len]).matches("user.lunkeep.children").count()
}

#[test]
fn parent_is_written_only_if_its_children_are_gone() {
    // What happens to the clone, and the command that the refusal offers.
    for (change, advice) in [
        ("rm -r job", None),
        ("rm -r job/d.vhdx*", None),
        ("true", Some("image convert")),
        ("mv job/d.vhdx job/e.vhdx", Some("image convert")),
        ("mv job elsewhere", Some("image forget")),
        ("mkdir away; mv job/d.vhdx away", Some("image forget")),
        ("truncate -s 1M job/d.vhdx", Some("image forget")),
    ] {
        for line in [
            "serve --disk base/g.vhdx",
            "image resize --size 16M base/g.vhdx",
            "image convert --force new.raw base/g.vhdx",
        ] {
            let folder = golden();
            folder.write("new.raw", vec![1; 1 << 20]);
            run_job(&folder, "job", GOLDEN);
            folder.shell(change);
            let check = line.replace("serve", "serve --check");
            if let Some(advice) = advice {
                follow(&folder, &PROGRAMS.target_in(&folder, &check).expect_failure(), advice);
                assert_eq!(
                    PROGRAMS.target_in(&folder, &check).success(),
                    advice == "image forget",
                    "{change}: {line}"
                );
                continue;
            }
            let warning = if let Some(arguments) = line.strip_prefix("serve ") {
                PROGRAMS.target_in(&folder, &check).expect_success();
                assert_eq!(record_count(&folder), 2, "a check must change nothing");
                serve(&folder, arguments).wait_for_log("forgot")
            } else {
                PROGRAMS.target_in(&folder, line).stderr
            };
            assert!(
                warning.contains("are gone") && warning.contains("job/d.vhdx"),
                "{change}: {line}: {warning}"
            );
            assert_eq!((record_count(&folder), attribute_count(&folder)), (0, 0), "{change}: {line}");
        }
    }
}

#[test]
fn moved_clone_with_central_state_is_not_gone() {
    let folder = golden();
    folder.shell("mkdir job");
    serve(&folder, &format!("--state state --disk job/d.vhdx,from={GOLDEN}")).stop();
    folder.shell("mv job elsewhere");
    assert!(
        PROGRAMS
            .target_in(&folder, "serve --check --disk base/g.vhdx")
            .expect_failure()
            .contains("image forget")
    );
}

#[test]
#[ignore = "system tier"]
fn clone_on_an_unmounted_file_system_is_not_gone() {
    let folder = golden();
    let Some(host) = Mount::tmpfs(&folder, "16M") else { return };
    run_job(&folder, "tmpfs/job", GOLDEN);
    folder.shell("rm -r tmpfs/job");
    PROGRAMS.target_in(&folder, "serve --check --disk base/g.vhdx").expect_success();
    drop(host);
    follow(
        &folder,
        &PROGRAMS.target_in(&folder, "serve --check --disk base/g.vhdx").expect_failure(),
        "image forget",
    );
    PROGRAMS.target_in(&folder, "serve --check --disk base/g.vhdx").expect_success();
}

#[test]
fn forgotten_clone_that_returns_is_refused() {
    for format in ["vhdx", "vhd"] {
        let (folder, parent) = (Folder::new(), format!("g.{format}"));
        folder.shell("mkdir job");
        write(&folder, &format!("{parent},size=8M"), 1);
        let clone = format!("--disk job/d.{format},from={parent}");
        serve(&folder, &clone).stop();
        folder.shell("tar -cf job.tar job; rm -r job");
        write(&folder, &parent, 2);
        folder.shell("tar -xf job.tar");
        assert!(
            PROGRAMS
                .target_in(&folder, &format!("serve --check {clone}"))
                .expect_failure()
                .contains("has been modified")
        );
    }
}

#[test]
fn moved_clones_protect_their_parent_but_not_their_old_path() {
    let folder = golden();
    for kept in ["one", "two"] {
        run_job(&folder, "job", GOLDEN);
        folder.shell(&format!("mv job {kept}"));
    }
    run_job(&folder, "job", GOLDEN);
    for removed in ["job", "two", "one"] {
        PROGRAMS.target_in(&folder, "serve --check --disk base/g.vhdx").expect_failure();
        folder.shell(&format!("rm -r {removed}"));
    }
    PROGRAMS.target_in(&folder, "serve --check --disk base/g.vhdx").expect_success();
}

/// Serving the clone after the move records its new path.
#[test]
fn moved_clone_is_found_once_it_has_been_served() {
    let folder = golden();
    run_job(&folder, "job", GOLDEN);
    folder.shell("mv job moved");
    serve(&folder, &format!("--disk moved/d.vhdx,from={GOLDEN}")).stop();
    // A plain copy has no extended attributes.
    folder.shell("cp base/g.vhdx copy; mv copy base/g.vhdx");
    let resize = "image resize --size 16M base/g.vhdx";
    assert!(PROGRAMS.target_in(&folder, resize).expect_failure().contains("moved/d.vhdx is based on it"));
    folder.shell("rm -r moved");
    PROGRAMS.target_in(&folder, resize).expect_success();
}

#[test]
#[ignore = "system tier"]
fn deleted_overlay_does_not_protect_its_backing_file() {
    if !foreign::available(&["qemu-img", "qemu-nbd"]) {
        return;
    }
    for (format, options) in [("raw", ""), ("qcow2", ""), ("qcow2", ",ro")] {
        let (folder, base) = (Folder::new(), format!("gold/base.{format}"));
        folder.shell(&format!("mkdir gold lab; qemu-img create -f {format} {base} 8M"));
        folder.shell(&format!("qemu-img create -f qcow2 -F {format} -b ../{base} lab/a.qcow2"));
        serve(&folder, &format!("--parent-dir gold --disk lab/a.qcow2{options}")).stop();
        let error = PROGRAMS.target_in(&folder, &format!("serve --check --disk {base}")).expect_failure();
        assert!(error.contains("lab/a.qcow2 is based on it"), "{error}");
        follow(&folder, &error, "image convert");
        folder.shell("rm -r lab");
        serve(&folder, &format!("--disk {base}")).wait_for_log("are gone");
    }
}

#[test]
fn records_of_deleted_clones_do_not_pile_up() {
    // The golden image is also replaced, which gives it another identity.
    for cleanup in ["rm -r job*", "rm job*/d.vhdx", "rm -r job*; rm base/g.vhdx"] {
        let folder = golden();
        for number in 0..16 {
            folder.shell(&format!("mkdir job{number}"));
            PROGRAMS
                .target_in(&folder, &format!("image create --parent {GOLDEN} job{number}/d.vhdx"))
                .expect_success();
            assert!(record_count(&folder) <= 8 && attribute_count(&folder) <= 4, "{cleanup}");
            folder.shell(cleanup);
            if !folder.file(GOLDEN).exists() {
                PROGRAMS.target_in(&folder, &format!("image create --size 8M {GOLDEN}")).expect_success();
            }
        }
    }
}

#[test]
fn live_clones_keep_their_records_and_leave_room_for_other_attributes() {
    let folder = golden();
    for number in 0..12 {
        folder.shell(&format!("mkdir job{number}"));
        PROGRAMS
            .target_in(&folder, &format!("image create --parent {GOLDEN} job{number}/d.vhdx"))
            .expect_success();
    }
    assert_eq!((record_count(&folder), attribute_count(&folder)), (24, 8));
    folder.shell("rm -r job*");
    PROGRAMS.target_in(&folder, &format!("image forget {GOLDEN}")).expect_success();
    assert_eq!((record_count(&folder), attribute_count(&folder)), (0, 0));
}

#[test]
fn snapshot_is_not_deleted_until_its_gone_clones_are_forgotten() {
    let folder = Folder::new();
    let target = serve(&folder, "--disk a.vhdx,size=8M");
    PROGRAMS.ctl(&target, &["snapshot", "create", "s"]);
    for number in 0..12 {
        PROGRAMS
            .target_in(&folder, &format!("image create --parent a.s.vhdx c{number}.vhdx"))
            .expect_success();
        folder.shell(&format!("rm c{number}.vhdx"));
    }
    let error = PROGRAMS.ctl_refused(&target, &["snapshot", "delete", "s"]);
    assert!(error.contains("and 7 more are recorded"), "{error}");
    follow(&folder, &error, "image forget");
    PROGRAMS.ctl(&target, &["snapshot", "delete", "s"]);
}

#[test]
fn advised_copy_reaches_a_parent_in_another_directory() {
    let folder = golden();
    run_job(&folder, "job", GOLDEN);
    PROGRAMS
        .target_in(&folder, "image create --parent-dir base --parent job/d.vhdx job/top.vhdx")
        .expect_success();
    let error =
        PROGRAMS.target_in(&folder, "image resize --parent-dir base --size 16M job/d.vhdx").expect_failure();
    follow(&folder, &error, "image convert");
    serve(&folder, "--disk copy-of-d.vhdx").stop();
}

#[test]
fn renamed_image_is_told_how_to_get_its_snapshots_back() {
    for state in ["", "--state state "] {
        let folder = Folder::new();
        let target = serve(&folder, &format!("{state}--disk a.vhdx,size=8M"));
        PROGRAMS.ctl(&target, &["snapshot", "create", "installed"]);
        target.stop();
        folder.shell("mv a.vhdx b.vhdx; mv a.vhdx.lunkeep b.vhdx.lunkeep");
        let target = serve(&folder, &format!("{state}--disk b.vhdx"));
        let warning = target.wait_for_log("its snapshots belong to");
        target.stop();
        follow(&folder, &warning, "mv");
        let target = serve(&folder, &format!("{state}--disk b.vhdx"));
        PROGRAMS.ctl(&target, &["snapshot", "revert", "installed"]);
        assert!(!target.log().contains("its snapshots belong to"));
    }
}

#[test]
fn start_removes_the_temporary_files_of_a_crash() {
    let folder = golden();
    let left = folder.write("base/.lunkeep-new-AbCdEf", "partial");
    PROGRAMS.target_in(&folder, "serve --check --disk base/g.vhdx").expect_success();
    assert!(left.exists());
    serve(&folder, &format!("--disk {GOLDEN}")).stop();
    assert!(!left.exists());
}

#[test]
fn deleted_raw_clone_is_not_recreated_from_saved_config() {
    let folder = Folder::new();
    folder.write("gold.raw", [7; 4096]);
    let text = "control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\n\
                name = 'iqn.2026-11.org.example:t'\nlun = [{ path = 'a.raw', size = '1M' }]\n";
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", text), &[]);
    PROGRAMS.ctl(&target, &["--save", "lun", "clone", &folder.name("gold.raw"), &folder.name("copy.raw")]);
    PROGRAMS.ctl(&target, &["reload"]);
    target.stop();
    folder.shell("rm -r copy.raw*");
    assert!(!PROGRAMS.target_in(&folder, "serve --check lab.toml").success());
}
