//! The I/O engine, the memory budget, cache modes and limits, through flags, the configuration file and
//! `ctl`.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};

use lunkeep_tests::http::Door;
use lunkeep_tests::wire::{opcode, rw10};
use lunkeep_tests::{foreign, process, report, traced_folder};
use rustix::fs::OFlags;
use serde_json::json;

use super::*;

const GOOD: u8 = 0;
const IQN: &str = "iqn.2026-11.org.example:io";

/// The cache mode and limits of each LUN of each target.
fn settings(target: &Target) -> Value {
    let status = PROGRAMS.ctl(target, &["status"]);
    let luns = status["targets"].as_array().unwrap().iter().flat_map(|own| own["luns"].as_array().unwrap());
    luns.map(|lun| json!([lun["io"]["cache"], lun["io"]["iops"], lun["io"]["bandwidth"]])).collect()
}

fn engine_and_budget(target: &Target) -> Value {
    let status = PROGRAMS.ctl(target, &["status"]);
    json!([status["targets"][0]["luns"][0]["io"]["engine"], status["memory"]["budget"]])
}

fn config(folder: &Folder, top: &str, luns: &str) -> String {
    let text = format!(
        "state = \"state\"\n{top}\n[[portal]]\nlisten = \"127.0.0.1:0\"\n[[target]]\nname = \"{IQN}\"\n{luns}"
    );
    folder.write("io.toml", text);
    folder.name("io.toml")
}

fn lun(name: &str, keys: &str) -> String {
    format!("[[target.lun]]\npath = \"{name}\"\nsize = \"1M\"\n{keys}\n")
}

fn has_direct_io(folder: &Folder) -> bool {
    let mut options = fs::File::options();
    options.read(true).custom_flags(OFlags::DIRECT.bits().cast_signed());
    let opened = options.open(folder.write("probe", [0; 512]));
    opened.inspect_err(|_| report::skip("", "the temporary directory has no direct I/O")).is_ok()
}

/// Whether the kernel says that the server has `path` open with `O_DIRECT`.
fn is_direct(target: &Target, path: &str) -> bool {
    let process = Path::new("/proc").join(target.document()["pid"].to_string());
    let open = fs::read_dir(process.join("fd")).unwrap().flatten();
    open.filter(|fd| identity(&fd.path()) == identity(Path::new(path))).any(|fd| {
        let info = fs::read_to_string(process.join("fdinfo").join(fd.file_name())).unwrap_or_default();
        let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
        flags.is_some_and(|flags| u32::from_str_radix(flags.trim(), 8).unwrap() & OFlags::DIRECT.bits() != 0)
    })
}

fn identity(path: &Path) -> Option<(u64, u64)> {
    path.metadata().ok().map(|found| (found.dev(), found.ino()))
}

fn qemu_img(arguments: &[&str]) {
    process::run(foreign::command("qemu-img").args(arguments), TIMEOUT).expect_success();
}

#[test]
#[ignore = "system tier"]
fn io_settings_appear_in_status() {
    let folder = Folder::new();
    if !has_direct_io(&folder) {
        return;
    }
    let disk = |name: &str, options: &str| format!("{},size=1M{options}", folder.name(name));
    let (a, b) = (disk("a.raw", ",cache=none,iops=500,bandwidth=2M"), disk("b.raw", ",cache=writeback"));
    let flags = ["--io-engine", "threads", "--memory-budget", "256M", "--disk", &a, "--disk", &b];
    let target = Target::serve(PROGRAMS, ["--iqn", IQN].iter().chain(&flags));
    PROGRAMS.ctl(&target, &["lun", "add", &disk("c.raw", ",cache=none,iops=7")]);
    let other = format!("{IQN}-2");
    PROGRAMS.ctl(&target, &["target", "add", &other, "--disk", &disk("d.raw", ",cache=none,bandwidth=1K")]);
    PROGRAMS.ctl(&target, &["lun", "add", "--target", &other, "--same-as", &format!("{IQN}/0")]);
    let first = json!(["none", 500, 2 << 20]);
    let all = json!([first, ["writeback", null, null], ["none", 7, null], ["none", null, 1024], first]);
    assert_eq!(settings(&target), all);
    assert_eq!(engine_and_budget(&target), json!(["threads", 256 << 20]));
    let direct = ["a.raw", "b.raw", "c.raw", "d.raw"].map(|name| is_direct(&target, &folder.name(name)));
    assert_eq!(direct, [true, false, true, true]);

    let socket = target.socket();
    let text = PROGRAMS.target(["ctl", "--socket", socket, "status"]).expect_success();
    assert!(
        text.contains("threads,cache=none,iops=500,bandwidth=2MiB") && text.contains("of 256 MiB"),
        "{text}"
    );
    let metrics = Door::Socket(socket).ask("GET", "/metrics", None).body;
    for line in [
        "memory_budget_bytes 268435456".to_owned(),
        format!("lun_io_info{{target=\"{IQN}\",lun=\"0\",engine=\"threads\",cache=\"none\"}} 1"),
        format!("lun_iops_limit{{target=\"{IQN}\",lun=\"0\"}} 500"),
        format!("lun_bandwidth_limit_bytes{{target=\"{IQN}\",lun=\"0\"}} 2097152"),
    ] {
        assert!(metrics.contains(&format!("\nlunkeep_{line}\n")), "{line}: {metrics}");
    }
    let shared = json!({"target": other, "same_as": format!("{IQN}/1"), "iops": 1});
    let unknown = json!({"target": other, "path": folder.name("e.raw"), "size": 512, "cache": "unsafe"});
    for request in [shared, unknown] {
        assert_eq!(Door::Socket(socket).ask("POST", "/v1/luns", Some(&request.to_string())).status, 400);
    }
    assert_eq!(settings(&target), all);
    target.stop();
}

#[test]
fn invalid_io_values_are_rejected() {
    let folder = Folder::new();
    let disk = format!("{},size=1M", folder.name("a.raw"));
    for (options, flags, part) in [
        (",cache=unsafe", &[][..], "must be writeback or none"),
        (",iops=0", &[], "IOPS limit \"0\""),
        (",bandwidth=fast", &[], "bandwidth limit \"fast\""),
        ("", &["--io-engine", "aio"], "auto, io_uring, threads"),
        ("", &["--memory-budget", "127M"], "must be a size of at least"),
    ] {
        let error = PROGRAMS
            .refused(&[&["serve", "--check", "--disk", &format!("{disk}{options}")], flags].concat(), 2);
        assert!(error.contains(part), "{error}");
    }
    let shared = format!("[[target]]\nname = \"{IQN}-2\"\nlun = [{{ same_as = \"{IQN}/0\", iops = 5 }}]");
    for (top, keys, part) in [
        ("io_engine = \"aio\"", "", "io.toml:2:13: I/O engine \"aio\""),
        ("[limits]\nmemory_budget = \"127M\"", "", "io.toml:3:17: memory budget \"127M\""),
        ("", "cache = \"unsafe\"", "io.toml:10:9: cache mode \"unsafe\""),
        ("", "iops = 0", "io.toml:10:8: IOPS limit \"0\""),
        ("", "iops = \"many\"", "io.toml:10:8: key `iops`"),
        ("", "bandwidth = \"0M\"", "io.toml:10:13: bandwidth limit \"0M\""),
        ("", "cach = \"none\"", "did you mean `cache`?"),
        ("", &shared, "only `number` can be combined with `same_as`"),
    ] {
        let error = PROGRAMS.refused(&["serve", "--check", &config(&folder, top, &lun("a.raw", keys))], 2);
        assert!(error.contains(part), "{error}");
    }
}

#[test]
#[ignore = "system tier"]
fn reload_changes_cache_mode_and_limits_without_reopening_lun() {
    let folder = Folder::new();
    if !has_direct_io(&folder) {
        return;
    }
    let top = "io_engine = \"threads\"\n[limits]\nmemory_budget = \"256M\"";
    let file = config(&folder, top, &lun("a.raw", "iops = 900\nbandwidth = \"9M\""));
    let target = Target::configured(PROGRAMS, Path::new(&file), &[]);
    assert_eq!(engine_and_budget(&target), json!(["threads", 256 << 20]));
    assert_eq!(settings(&target), json!([["writeback", 900, 9 << 20]]));
    let mut peer = target.login(1);
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, GOOD);

    // A temporary limit survives a reload if its value in the configuration file has not changed.
    PROGRAMS.ctl(&target, &["--temporary", "lun", "limit", "0", "--iops", "800"]);
    config(&folder, top, &lun("a.raw", "iops = 900\ncache = \"none\""));
    let changed = |told: Value| json!([told["changed"], told["added"], told["removed"]]);
    let expected = json!([[format!("{IQN}/0")], [], []]);
    assert_eq!(changed(PROGRAMS.ctl(&target, &["reload", "--check"])), expected);
    assert_eq!(settings(&target), json!([["writeback", 800, 9 << 20]]));
    assert_eq!(changed(PROGRAMS.ctl(&target, &["reload"])), expected);
    assert_eq!(settings(&target), json!([["none", 800, null]]));
    assert!(is_direct(&target, &folder.name("a.raw")));
    // Check that the LUN was not reopened, in which case this read would get a unit attention.
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [1; 512]);
    assert_eq!(changed(PROGRAMS.ctl(&target, &["reload"])), json!([[], [], []]));

    config(&folder, top, &(lun("a.raw", "iops = 700") + &lun("b.raw", "cache = \"none\"\niops = 5")));
    PROGRAMS.ctl(&target, &["reload"]);
    let both = json!([["writeback", 700, null], ["none", 5, null]]);
    assert_eq!(settings(&target), both);
    assert!(!is_direct(&target, &folder.name("a.raw")));

    config(&folder, "", &lun("a.raw", ""));
    let error = PROGRAMS.ctl_refused(&target, &["reload"]);
    assert!(error.contains("memory_budget") && error.contains("restart"), "{error}");
    // If `LUNKEEP_IO_ENGINE` is set, it overrides the configuration file, so the reload sees no change of
    // engine.
    assert_eq!(error.contains("io_engine"), std::env::var_os("LUNKEEP_IO_ENGINE").is_none(), "{error}");
    assert_eq!(settings(&target), both);

    // Adding the `format` option makes the reload reopen the LUN, which must keep its I/O settings.
    config(
        &folder,
        top,
        &(lun("a.raw", "iops = 700") + &lun("b.raw", "cache = \"none\"\niops = 5\nformat = \"raw\"")),
    );
    assert_eq!(PROGRAMS.ctl(&target, &["reload"])["added"], json!([format!("{IQN}/1")]));
    assert_eq!(settings(&target), both);
    drop(peer);
    target.stop();
}

#[test]
fn bandwidth_limit_set_by_ctl_throttles_io_until_turned_off() {
    let folder = Folder::new();
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=1M,iops=9000", folder.name("a.raw"))]);
    let mut peer = target.login(1);
    let limit = |flags: &[&str]| {
        let limits = PROGRAMS.ctl(&target, &[&["lun", "limit", "0"], flags].concat());
        json!([limits["iops"], limits["bandwidth"]])
    };
    // At one byte per second, the first read uses up the allowance for more than an hour.
    assert_eq!(limit(&["--bandwidth", "1"]), json!([9000, 1]));
    assert_eq!(peer.read_blocks(0, 0, 8, 512).status, GOOD);
    let frame = peer.command_frame(0, &rw10(0x2a, 0, 1), 0xa1, 512).data([7; 512]);
    peer.send(&frame);
    assert!(peer.until_quiet().is_empty());
    let writes = || PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][0]["counted"]["writes"].clone();
    assert_eq!(writes(), 0);
    assert_eq!(limit(&["--bandwidth", "off"]), json!([9000, null]));
    assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    assert_eq!(writes(), 1);
    assert_eq!(limit(&["--iops", "off"]), json!([null, null]));

    assert!(PROGRAMS.ctl_refused(&target, &["lun", "limit", "1", "--iops", "5"]).contains("no LUN 1"));
    for flags in [&[][..], &["--iops", "0"], &["--bandwidth", "x"]] {
        assert_eq!(
            PROGRAMS.try_ctl(&target, &[&["lun", "limit", "0"], flags].concat()).code(),
            Some(2),
            "{flags:?}"
        );
    }
    drop(peer);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn unsupported_direct_io_is_rejected() {
    if !foreign::available(&["qemu-img"]) {
        return;
    }
    let folder = Folder::new();
    let image = folder.name("q.qcow2");
    qemu_img(&["create", "-f", "qcow2", &image, "1M"]);
    let assert_named = |error: String| assert!(error.contains("q.qcow2: cannot use cache=none: "), "{error}");
    let disk = format!("{image},ro,cache=none");
    let state = folder.name("state");
    assert_named(
        PROGRAMS.refused(&["serve", "--listen", "127.0.0.1:0", "--state", &state, "--disk", &disk], 1),
    );

    let write = |keys: &str| {
        config(&folder, "", &(lun("a.raw", "") + &lun("q.qcow2", &format!("read_only = true\n{keys}"))))
    };
    let target = Target::configured(PROGRAMS, Path::new(&config(&folder, "", &lun("a.raw", ""))), &[]);
    assert_named(PROGRAMS.ctl_refused(&target, &["lun", "add", &disk]));
    assert_named(PROGRAMS.ctl_refused(&target, &["target", "add", &format!("{IQN}-2"), "--disk", &disk]));
    write("cache = \"none\"");
    assert_named(PROGRAMS.ctl_refused(&target, &["reload"]));
    assert_eq!(settings(&target), json!([["writeback", null, null]]));

    write("");
    PROGRAMS.ctl(&target, &["reload"]);
    write("cache = \"none\"");
    for _ in 0..2 {
        assert_named(PROGRAMS.ctl_refused(&target, &["reload"]));
    }
    assert_eq!(settings(&target)[1], json!(["writeback", null, null]));
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn direct_io_lun_keeps_data_across_grow_snapshot_and_kill() {
    let folder = Folder::new();
    if !foreign::available(&["qemu-img"]) || !has_direct_io(&folder) {
        return;
    }
    for (extension, format) in [("raw", "raw"), ("vhd", "vpc"), ("vhdx", "vhdx")] {
        let image = folder.name(&format!("a.{extension}"));
        let serve = || Target::serve(PROGRAMS, ["--disk", &format!("{image},size=8M,cache=none")]);
        let mut expected = vec![0; 16 << 20];
        let mut write = |target: &Target, byte: u8, lbas: [u32; 3]| {
            assert!(is_direct(target, &image), "{extension}, round {byte}");
            let mut peer = target.login(1);
            for (lba, blocks) in lbas.into_iter().zip([1, 9, 130]) {
                let data = &mut expected[lba as usize * 512..][..blocks * 512];
                data.fill(byte);
                assert_eq!(peer.write_blocks(0, lba, data, 512).status, GOOD);
            }
            assert_eq!(peer.command_in(0, &rw10(0x35, 0, 0), 0).status, GOOD);
            folder.write("expected", &expected);
        };
        let compare = |format: &str, image: &str| {
            qemu_img(&["compare", "-f", "raw", "-F", format, &folder.name("expected"), image]);
        };

        let target = serve();
        write(&target, 1, [1, 4091, 8100]);
        PROGRAMS.ctl(&target, &["lun", "grow", "0", "16M"]);
        write(&target, 2, [32767, 16380, 8150]);
        target.kill();
        // Serve the image once to replay any VHDX log, because QEMU does not replay it on a read-only open.
        serve().stop();
        compare(format, &image);
        if extension == "raw" {
            continue;
        }

        let target = serve();
        let parent = PROGRAMS.ctl(&target, &["lun", "snapshot", "0"])["parent"].clone();
        let before = folder.name("before");
        fs::copy(folder.file("expected"), &before).unwrap();
        write(&target, 3, [2, 4095, 24500]);
        target.kill();
        // Flatten the image for the comparison, because QEMU cannot read differencing disks.
        serve().stop();
        let flat = folder.name(&format!("flat-{extension}.raw"));
        PROGRAMS.target(["image", "convert", &image, &flat]).expect_success();
        compare("raw", &flat);
        qemu_img(&["compare", "-f", "raw", "-F", format, &before, parent.as_str().unwrap()]);
    }
}

#[test]
#[ignore = "system tier"]
fn auto_engine_falls_back_to_threads() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let disk = format!("{},size=1M", folder.name("a.raw"));
    let serve = |engine: &str| {
        let mut command = foreign::command("strace");
        command.args(["-D", "-f", "-q", "-o", "/dev/null", "-e", "trace=io_uring_setup"]);
        command.args(["-e", "inject=io_uring_setup:error=EPERM", PROGRAMS.target]);
        command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--disk", &disk]);
        command.env("LUNKEEP_IO_ENGINE", engine);
        command
    };
    for flags in [&[][..], &["--check"]] {
        let outcome = process::run(serve("io_uring").args(flags), TIMEOUT);
        assert_eq!(outcome.code(), Some(1), "{outcome}");
        assert!(outcome.stderr.contains("io_uring is unavailable: Operation not permitted"), "{outcome}");
        assert!(!folder.file("a.raw").exists());
    }
    let target = Target::start(serve("auto"));
    assert!(target.wait_for_log("using threads").contains("Operation not permitted"));
    let mut peer = target.login(1);
    assert_eq!(peer.write_blocks(0, 3, &[7; 512], 512).status, GOOD);
    assert_eq!(peer.read_blocks(0, 3, 1, 512).data, [7; 512]);
    assert_eq!(engine_and_budget(&target), json!(["threads", 1 << 30]));
    assert_eq!(target.log().matches("using threads").count(), 1);
    drop(peer);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn command_line_flags_override_config_file() {
    if let Some(error) = lunkeep_target::server::config::IoEngine::io_uring_error() {
        return report::skip("", &format!("no io_uring: {error}"));
    }
    let folder = Folder::new();
    let file =
        config(&folder, "io_engine = \"threads\"\n[limits]\nmemory_budget = \"256M\"", &lun("a.raw", ""));
    let target = Target::serve(PROGRAMS, [file.as_str(), "--io-engine", "io_uring", "--memory-budget", "2G"]);
    assert_eq!(engine_and_budget(&target), json!(["io_uring", 2u64 << 30]));
    assert_eq!(PROGRAMS.ctl(&target, &["reload"])["changed"], json!([]));
    target.stop();
}
