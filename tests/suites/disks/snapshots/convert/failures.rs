//! A conversion that is refused, fails, hangs or is cancelled harms only itself.

use std::time::Duration;

use lunkeep_tests::inject::{Fault, Features, Tracer, delayed};
use lunkeep_tests::report::sample;
use lunkeep_tests::traced_folder;

use super::*;

fn progress(target: &Target) -> Option<f64> {
    PROGRAMS.ctl(target, &["lun", "list"])["luns"][0]["progress"].as_f64()
}

/// Runs `work` while a conversion to `path` has copied a part of the disk. Returns how the conversion ended.
fn during_copy(folder: &Folder, target: &mut Target, path: &str, work: impl FnOnce(&Target)) -> Outcome {
    let process = target.daemon().id().into();
    let target = &*target;
    std::thread::scope(|scope| {
        let delay = Duration::from_millis(100);
        let running = delayed(process, "pwritev", None, delay, &folder.file("trace"), || {
            let running = scope.spawn(|| PROGRAMS.try_ctl(target, &["lun", "convert", "0", path]));
            wait_until("the copy has begun", || progress(target).is_some_and(|done| done > 0.0));
            work(target);
            running
        });
        running.join().unwrap()
    })
}

/// Writes `a.raw` with data in every MiB, so that a delayed copy takes a while.
fn create_full(folder: &Folder) -> Vec<u8> {
    let content = vec![5; 48 << 20];
    folder.write("a.raw", &content);
    content
}

#[test]
#[ignore = "system tier"]
fn cancelled_conversion_leaves_nothing_and_can_be_repeated() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let mut content = create_full(&folder);
    configure(&folder, "path = \"a.raw\"");
    let saved = fs::read(folder.file("lab.toml")).unwrap();
    let mut target = serve(&folder);
    let new = folder.name("a.vhdx");
    let cancel = ["lun", "convert", "0", "--cancel"];
    let outcome = during_copy(&folder, &mut target, &new, |target| drop(PROGRAMS.ctl(target, &cancel)));
    assert!(outcome.expect_failure().contains("still served from"));
    assert!(!Path::new(&new).exists() && fs::read(folder.file("lab.toml")).unwrap() == saved);
    assert_no_temporary_files(folder.path());
    assert!(PROGRAMS.ctl_refused(&target, &cancel).contains("not being converted"));

    // These blocks are copied before they are written.
    let mut peer = target.login(1);
    let write = |target: &Target| {
        content[..2 * PAGE].copy_from_slice(&[[1; PAGE], [0; PAGE]].concat());
        assert_eq!(peer.write_blocks(0, 0, &content[..2 * PAGE], 512).status, 0);
        assert!(progress(target).is_some());
    };
    during_copy(&folder, &mut target, &new, write).expect_success();
    assert_holds(&mut peer, &content);
}

#[test]
#[ignore = "system tier"]
fn ctrl_c_cancels_a_conversion_and_a_detach() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    create_full(&folder);
    PROGRAMS.target_in(&folder, "image convert a.raw gold.vhdx").expect_success();
    configure(&folder, "path = \"a.vhdx\"\nfrom = \"gold.vhdx\"");
    let mut target = serve(&folder);
    let (process, new) = (target.daemon().id().into(), folder.name("b.vhdx"));
    for (line, said) in
        [(&["convert", "0", &new][..], "still served from"), (&["detach", "0"], "still a clone")]
    {
        delayed(process, "pwritev", None, Duration::from_millis(100), &folder.file("trace"), || {
            let mut command = std::process::Command::new(PROGRAMS.target);
            let mut client =
                Daemon::start(command.args(["ctl", "--socket", target.socket(), "lun"]).args(line));
            wait_until("the copy has begun", || progress(&target).is_some());
            client.signal(rustix::process::Signal::INT);
            assert_eq!(client.wait(TIMEOUT).and_then(|status| status.code()), Some(1), "{client}");
            assert!(client.to_string().contains(said), "{client}");
        });
        assert!(progress(&target).is_none() && !Path::new(&new).exists());
        assert_no_temporary_files(folder.path());
    }
}

#[test]
#[ignore = "system tier"]
fn existing_file_is_never_overwritten() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let content = create_full(&folder);
    let mut target = serve_disk(&folder, "a.raw");
    let new = folder.name("a.vhdx");
    let outcome = during_copy(&folder, &mut target, &new, |_| drop(folder.write("a.vhdx", "mine")));
    assert!(outcome.expect_failure().contains("exists already"));
    for (name, expected) in
        [("a.vhdx", "exists already"), ("a.raw", "exists already"), ("b.vmdk", "--format")]
    {
        assert!(
            PROGRAMS.ctl_refused(&target, &["lun", "convert", "0", &folder.name(name)]).contains(expected)
        );
    }
    assert_eq!(fs::read(&new).unwrap(), b"mine");
    assert_no_temporary_files(folder.path());
    assert_holds(&mut target.login(1), &content);
}

#[test]
#[ignore = "system tier"]
fn full_destination_fails_only_the_conversion() {
    let folder = Folder::new();
    let Some(small) = Mount::tmpfs(&folder, "4M") else { return };
    let mut content = create(&folder);
    let target = serve_disk(&folder, "a.raw");
    let (mut peer, mut random) = (target.login(1), Random::new(seed("full destination")));
    for name in ["a.vhdx", "a.raw"].into_iter().chain(has_qemu().then_some("a.qcow2")) {
        let refusal = std::thread::scope(|scope| {
            let running =
                scope.spawn(|| PROGRAMS.ctl_refused(&target, &["lun", "convert", "0", &small.name(name)]));
            for _ in (0..1_000_000).take_while(|_| !running.is_finished()) {
                change(&mut peer, &mut random, &mut content);
            }
            running.join().unwrap()
        });
        assert!(refusal.contains("no space left") && refusal.contains("still served from"), "{refusal}");
        assert_eq!(fs::read_dir(small.path()).unwrap().count(), 0);
    }
    assert_holds(&mut peer, &content);
}

#[test]
#[ignore = "system tier"]
fn hung_destination_does_not_stall_writes() {
    let folder = Folder::new();
    let Some(other) = Mount::ext4(&folder, &folder.name("backing")).filter(|_| traced_folder::available())
    else {
        return;
    };
    let mut content = create_full(&folder);
    let mut target = serve_disk(&folder, "a.raw");
    let mut peer = target.login(1);
    let write = |target: &Target| {
        let _frozen = other.freeze();
        content[..8 << 20].fill(6);
        for lba in (0..8).map(|mib| mib * 2048) {
            assert_eq!(peer.write_blocks(0, lba, &content[..1 << 20], 512).status, 0);
        }
        assert_eq!(flush(&mut peer, 0), None);
        assert!(progress(target).is_some());
    };
    during_copy(&folder, &mut target, &other.name("a.vhdx"), write).expect_success();
    assert_holds(&mut peer, &content);
}

#[test]
#[ignore = "system tier"]
fn destination_without_direct_io_is_refused_for_an_uncached_lun() {
    let folder = Folder::new();
    let Some(host) = Mount::ext4(&folder, &folder.name("backing")).filter(|_| has_qemu()) else { return };
    let target = Target::serve(PROGRAMS, ["--disk", &format!("{},size=12M,cache=none", host.name("a.raw"))]);
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "convert", "0", &host.name("a.qcow2")]).contains("cache=none")
    );
    let (mut peer, mut content) = (target.login(1), vec![0; SIZE]);
    let done = convert_under_writes(&target, &host.name("a.vhdx"), &mut peer, &mut content);
    assert!(done["disk"].as_str().unwrap().contains("cache=none"), "{done}");
    assert_holds(&mut peer, &content);
}

/// Each call that changes a file fails in turn, once or from then on.
#[test]
#[ignore = "system tier"]
fn failed_call_leaves_one_complete_disk_with_its_fence() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let run = |fault: Option<&Fault>| {
        folder.shell("rm -rf lab; mkdir lab; truncate -s 12M lab/a.raw");
        configure(&folder, "path = \"lab/a.raw\"");
        let mut target = serve(&folder);
        fence(&target);
        let (mut peer, mut content) = (target.login(2), vec![0; SIZE]);
        change(&mut peer, &mut Random::new(1), &mut content);
        assert_eq!(flush(&mut peer, 0), None);
        let tracer = Tracer { trace: folder.file("trace"), features: Features::All, fault };
        let new = folder.name("lab/a.vhdx");
        let outcome =
            tracer.attach(target.daemon().id(), || PROGRAMS.try_ctl(&target, &["lun", "convert", "0", &new]));
        println!("{fault:?}: {outcome}");
        let mut later = content.clone();
        later[..PAGE].fill(9);
        let is_flushed =
            peer.write_blocks(0, 0, &later[..PAGE], 512).status == 0 && flush(&mut peer, 0).is_none();
        assert!(is_flushed || !outcome.success());
        target.assert_healthy();
        target.kill();
        if outcome.stderr.contains("change that back") {
            configure(&folder, "path = \"lab/a.raw\"");
        }
        let target = serve(&folder);
        assert_fenced(&target);
        let mut peer = target.login(2);
        peer.attach(0);
        let has_later = is_flushed || peer.read_blocks(0, 0, 1, 512).data == [9; 512];
        assert_holds(&mut peer, if has_later { &later } else { &content });
        let is_converted = PROGRAMS.ctl(&target, &["lun", "list"])["luns"][0]["path"] == new;
        assert!(is_converted || !outcome.success());
        (tracer.faults(folder.path()), outcome.success())
    };
    let (mut faults, is_converted) = run(None);
    assert!(is_converted);
    faults.retain(Fault::changes_files);
    let phase = usize::try_from(seed("convert faults") % 1000).unwrap();
    let failures = sample(&faults, faults.len() / 6, phase).filter(|fault| !run(Some(fault)).1).count();
    assert!(failures > 0);
}
