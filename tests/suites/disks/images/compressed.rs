//! Compressed files as the sources of copies.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, programs};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::shell::{SIZE, Shell, suggested_commands};

const COMPRESSORS: [(&str, &str); 4] = [("gzip", "gz"), ("xz", "xz"), ("zstd", "zst"), ("bzip2", "bz2")];

fn shell() -> Option<Shell> {
    Shell::with(&["gzip", "xz", "zstd", "bzip2", "qemu-img", "tar"])
}

#[test]
#[ignore = "system tier"]
fn every_format_is_read_with_every_compression() {
    let Some(shell) = shell() else { return };
    shell.ok("cp want.raw a.img; qemu-img convert -f raw -O qcow2 want.raw a.qcow2
              lunkeep-target image convert --block-size 1M want.raw a.vhdx
              lunkeep-target image convert --fixed want.raw a.vhd");
    for (tool, extension) in COMPRESSORS {
        for image in ["a.img", "a.qcow2", "a.vhdx", "a.vhd"] {
            shell.ok(&format!("{tool} -1 < {image} > {image}.{extension}"));
            shell.converts(&format!("{image}.{extension}"));
        }
        shell.ok(&format!("(head -c 1000001 want.raw | {tool}; {tool} < /dev/null; tail -c +1000002 want.raw | {tool}) > two.raw.{extension}"));
        shell.converts(&format!("two.raw.{extension}"));
    }
    // Skippable frames, as pzstd writes them, and xz with several blocks and with stream padding.
    shell.ok(r"(printf '\120\052\115\030\002\0\0\0ab'; cat a.img.zst; printf '\137\052\115\030\0\0\0\0') > skip.raw.zst
               (xz -T2 --block-size=1M --check=sha256 < want.raw; head -c 8 /dev/zero) > blocks.raw.XZ
               xz < a.qcow2.gz > twice.qcow2.gz.xz");
    ["skip.raw.zst", "blocks.raw.XZ", "twice.qcow2.gz.xz"].into_iter().for_each(|name| shell.converts(name));
    shell.ok("gzip < twice.qcow2.gz.xz | gzip | gzip > deep.qcow2.gz.xz.gz.gz.gz");
    shell.assert_copy_refused("deep.qcow2.gz.xz.gz.gz.gz", "more than 4 containers");

    let json = |command: &str| -> Value {
        serde_json::from_str(&shell.ok(&format!("lunkeep-target image {command} --json"))).unwrap()
    };
    assert_eq!(
        json("info twice.qcow2.gz.xz"),
        json!({ "file": "twice.qcow2.gz.xz", "format": "qcow2", "virtual_size": SIZE, "containers": ["xz", "gzip"] })
    );
    assert_eq!(json("digest a.vhdx.zst")["digest"], json("digest want.raw")["digest"]);
    assert_eq!(json("compare a.img.xz a.vhd.gz")["equal"], true);
    assert_eq!(json("map a.qcow2.bz2"), json("map a.qcow2"));
    assert_eq!(json("measure --format vhdx a.img.gz"), json("measure --format vhdx want.raw"));
}

/// A raw disk may be unpacked straight into its copy. That must not show in the result.
#[test]
#[ignore = "system tier"]
fn copy_of_compressed_raw_disk_equals_that_of_the_disk() {
    let Some(shell) = shell() else { return };
    shell.ok(r#"describe() { lunkeep-target image info $1 | grep -i 'size\|sectors\|blocks'; stat -c '%a %h %s' $1; }
        same() {
            for from in a.raw a.raw.zst; do
                rm -f $1; eval "$2"; lunkeep-target image convert --force $3 $from $1
                describe $1 > $from.txt; qemu-img compare -F raw $1 a.raw
                test $(du -k $1 | cut -f1) -lt ${4:-5000}
            done
            diff a.raw.txt a.raw.zst.txt
        }
        for len in 100 513 1048577 4194303 4194304; do
            head -c $len want.raw > a.raw; zstd -qf a.raw
            same b.raw : '' 1000; same b.vhdx; qemu-img check b.vhdx
        done
        chmod 644 a.raw a.raw.zst; same b.raw 'install -m 640 /dev/null b.raw'; grep '^640 1' a.raw.txt
        chmod 600 a.raw a.raw.zst; same b.vhdx 'install -m 644 /dev/null b.vhdx'; grep '^600 1' a.raw.txt
        same b.vhdx : '--block-size 1M'; same b.vhdx : '--phys-sector-size 512'
        same b.raw : --fixed; test $(du -k b.raw | cut -f1) -ge 4096
        cp b.raw before; head -c -1 a.raw.zst > short.raw.zst"#);
    shell.refused("lunkeep-target image convert --force short.raw.zst b.raw", "truncated");
    shell.ok("cmp before b.raw");
}

#[test]
#[ignore = "system tier"]
fn every_block_of_an_xz_file_is_verified() {
    let Some(shell) = shell() else { return };
    shell.ok("xz -0 -T2 --block-size=32K < want.raw > whole.raw.xz");
    shell.converts("whole.raw.xz");
    for fifth in 1..5 {
        shell.copy_prefix("whole.raw.xz", "a.raw.xz", |len| len * fifth / 5);
        shell.assert_copy_refused("a.raw.xz", "truncated or damaged");
        shell.copy_prefix("whole.raw.xz", "a.raw.xz", |len| len);
        shell.edit("a.raw.xz", |bytes| {
            let at = bytes.len() * fifth / 5;
            bytes[at] ^= 1;
        });
        shell.assert_copy_refused("a.raw.xz", "truncated or damaged");
    }
    shell.ok("(cat whole.raw.xz; head -c 6 /dev/zero) > a.raw.xz");
    shell.assert_copy_refused("a.raw.xz", "padding");
    // Give the header and the footer the reserved check type 5, which is as long as CRC64. gzip ends with the
    // CRC32 of its input.
    shell.ok(r"crc() { gzip | tail -c 8 | head -c 4; }
        (tail -c 8 whole.raw.xz | head -c 4; printf '\0\5') > footer
        (head -c 6 whole.raw.xz; printf '\0\5'; printf '\0\5' | crc
         tail -c +13 whole.raw.xz | head -c -12; crc < footer; cat footer; printf YZ) > a.raw.xz
        xz -d --no-warn < a.raw.xz | cmp - want.raw");
    shell.assert_copy_refused("a.raw.xz", "unknown type of checksum");
}

#[test]
#[ignore = "system tier"]
fn clones_of_compressed_images_are_independent_copies() {
    let Some(shell) = shell() else { return };
    shell.ok(
        "lunkeep-target image convert want.raw g.vhdx; zstd -q --rm g.vhdx; xz -k want.raw; gzip -k want.raw",
    );
    let serve = "lunkeep-target serve --disk a.vhdx,from=g.vhdx.zst --disk b.raw,from=want.raw.xz";
    let before = shell.names();
    shell.ok(&format!("{serve} --check"));
    assert_eq!(shell.names(), before);
    let target = shell.serve(serve);
    let [golden, clone] = ["want.raw.gz", "c.vhd"].map(|name| shell.at(name).display().to_string());
    programs!().ctl(&target, &["lun", "clone", &golden, &clone]);
    shell.assert_serves_expected(target, 3);
    shell.ok("rm g.vhdx.zst want.raw.xz");
    shell.assert_serves_expected(shell.serve(serve), 2);
}

#[test]
#[ignore = "system tier"]
fn extension_before_compression_suffix_must_match_format() {
    let Some(shell) = shell() else { return };
    shell.ok("qemu-img convert -f raw -O qcow2 want.raw cloud.img; xz -k cloud.img
              gzip < want.raw > plain.qcow2.gz; gzip < want.raw > plain.gz; cp plain.gz guest.img; cp plain.gz other.raw.xz
              lunkeep-target image convert --fixed want.raw a.vhd; gzip < a.vhd > footer.img.gz");
    assert!(
        shell.assert_copy_refused("cloud.img.xz", "content is a qcow2 image").contains("specify -f qcow2")
    );
    shell
        .refused("lunkeep-target serve --check --disk a.vhdx,from=cloud.img.xz", "specify from_format=qcow2");
    shell.converts("-f qcow2 cloud.img.xz");
    shell.assert_serves_expected(
        shell.serve("lunkeep-target serve --disk a.vhdx,from=cloud.img.xz,from_format=qcow2"),
        1,
    );
    shell.ok("lunkeep-target image compare -f raw -F raw cloud.img.xz cloud.img");
    shell.assert_copy_refused("footer.img.gz", "content is a VHD image");
    shell.assert_copy_refused("plain.qcow2.gz", "no qcow2 signature");
    shell.assert_copy_refused("plain.gz", "specify its format");
    shell.converts("-f raw plain.gz");
    // A raw disk to which a guest wrote a gzip stream is not decompressed.
    shell.assert_copy_refused("guest.img", "gzip with another extension");
    shell.ok(
        "lunkeep-target image convert -f raw guest.img g.raw; cmp -n $(wc -c < guest.img) guest.img g.raw",
    );
    shell.converts("other.raw.xz");
}

#[test]
#[ignore = "system tier"]
fn compressed_overlay_follows_backing_file_rules() {
    let Some(shell) = shell() else { return };
    shell.ok("mkdir d; qemu-img create -q -f qcow2 -b want.raw -F raw a.qcow2; gzip a.qcow2
              qemu-img create -q -f qcow2 -b ../want.raw -F raw d/b.qcow2; gzip d/b.qcow2");
    shell.converts("a.qcow2.gz");
    shell.assert_copy_refused("d/b.qcow2.gz", "--parent-dir");
    shell.converts("--parent-dir . d/b.qcow2.gz");
}

#[test]
#[ignore = "system tier"]
fn truncated_or_damaged_stream_is_refused() {
    let Some(shell) = shell() else { return };
    for (tool, extension) in COMPRESSORS {
        let (whole, name) = (format!("whole.{extension}"), format!("a.raw.{extension}"));
        shell.ok(&format!("{tool} < want.raw > {whole}"));
        let cuts: [fn(usize) -> usize; 4] = [|_| 12, |len| len / 2, |len| len - 4, |len| len - 1];
        for cut in cuts {
            shell.copy_prefix(&whole, &name, cut);
            shell.assert_copy_refused(&name, "truncated or damaged");
        }
        // Append a second, truncated stream to the complete one.
        shell.ok(&format!("(cat {whole}; head -c 3 {whole}) > {name}"));
        shell.assert_copy_refused(&name, "truncated or damaged");
        // A second stream with a damaged signature, or behind a gap, is not taken for a trailer.
        for second in [format!("printf x; tail -c +2 {whole}"), format!("printf gap; {tool} < a.txt")] {
            shell.ok(&format!("echo data > a.txt; (cat {whole}; {second}) > {name}"));
            shell.assert_copy_refused(&name, "truncated or damaged");
        }
        // Flip a bit in the data, and then one in the checksum or the footer.
        for from_end in [2000, 2] {
            shell.copy_prefix(&whole, &name, |len| len);
            shell.edit(&name, |bytes| *bytes.iter_mut().nth_back(from_end).unwrap() ^= 1);
            shell.assert_copy_refused(&name, "truncated or damaged");
        }
    }
    // Compress a truncated image, so that the gzip stream itself is valid.
    shell.ok("lunkeep-target image convert --block-size 1M want.raw a.vhdx; head -c -4096 a.vhdx | gzip -1 > a.vhdx.gz");
    shell.assert_copy_refused("a.vhdx.gz", "VHDX");
}

/// Makes `bomb.raw.zst`, which holds 512 GiB of zeros after the content of `want.raw`.
fn bomb(shell: &Shell) {
    shell.ok("zstd < want.raw > bomb.raw.zst; head -c 64M /dev/zero | zstd > zeros.zst");
    let zeros = fs::read(shell.at("zeros.zst")).unwrap();
    shell.edit("bomb.raw.zst", |bytes| bytes.extend(zeros.repeat(8192)));
}

#[test]
#[ignore = "system tier"]
fn unpacked_size_is_bounded() {
    let Some(shell) = shell() else { return };
    bomb(&shell);
    let convert = "lunkeep-target image convert --max-unpacked 32M bomb.raw.zst a.raw";
    shell.refused(convert, "more than 32 MiB; if that is expected, give a larger size with --max-unpacked");
    shell.refused(
        "exec lunkeep-target serve --listen 127.0.0.1:0 --disk a.raw,size=1M,from=bomb.raw.zst",
        "more than 514 MiB",
    );
    shell.ok("gzip -k want.raw");
    shell.converts(&format!("--max-unpacked {SIZE} want.raw.gz"));
    shell.refused(
        &format!("lunkeep-target image digest --max-unpacked {} want.raw.gz", SIZE - 1),
        "unpacks to more",
    );
    // A zstd header that asks for a huge decompression window is refused without allocating the window.
    fs::write(shell.at("window.raw.zst"), b"\x28\xb5\x2f\xfd\x00\xa8\x09\x00\x00\x01").unwrap();
    shell.assert_copy_refused("window.raw.zst", "window");
    if foreign::available_for("progress", &["script"]) {
        let shown = shell.run(&format!("TERM=xterm script -qec '{convert}' /dev/null")).stdout;
        assert!(shown.contains("decompressing"), "{shown}");
    }
}

#[test]
#[ignore = "system tier"]
fn decompression_fails_before_it_fills_the_file_system() {
    let (Some(shell), folder) = (shell(), Folder::new()) else { return };
    let Some(mount) = Mount::tmpfs(&folder, "32M") else { return };
    // 40 MiB do not fit when unpacked. 20 MiB fit, but leave no room for the converted image.
    for (size, to, place) in [
        ("40M", "a.raw", "cannot unpack it in"),
        ("40M", "a.vhdx", "cannot unpack it in"),
        ("20M", "a.vhd", "cannot write the image"),
    ] {
        shell.ok(&format!("yes | head -c {size} | gzip -1 > a.raw.gz"));
        let to = mount.name(to);
        for command in [
            format!("image convert a.raw.gz {to}"),
            format!("serve --listen 127.0.0.1:0 --disk {to},from=a.raw.gz"),
        ] {
            let error = shell
                .refused(&format!("exec lunkeep-target {command}"), "1 MiB that are kept for other files");
            assert!(error.contains(place), "{error}");
            assert_eq!(fs::read_dir(mount.path()).unwrap().count(), 0);
        }
    }
    // These formats are written during the decompression, so the data is stored only once.
    for to in ["a.raw", "a.vhdx"].map(|name| mount.name(name)) {
        shell.ok(&format!(
            "lunkeep-target image convert a.raw.gz {to}; lunkeep-target image compare a.raw.gz {to}; rm {to}"
        ));
        for (option, size) in [("", "20M"), (",size=1G", "1G")] {
            shell.ok(&format!(
                "lunkeep-target serve --listen 127.0.0.1:0 --disk {to},from=a.raw.gz{option} -- true
                gzip -d < a.raw.gz > grown.raw; truncate -s {size} grown.raw
                qemu-img compare -F raw {to} grown.raw; lunkeep-target image compare {to} grown.raw; rm -r {to}*"
            ));
        }
    }
    // 100 MiB of zeros fit, because they are stored as holes.
    shell.ok(&format!(
        "head -c 100M /dev/zero | zstd > z.raw.zst; lunkeep-target image convert z.raw.zst {}",
        mount.name("z.raw")
    ));
}

#[test]
#[ignore = "system tier"]
fn suggested_commands_for_compressed_images_work() {
    let Some(shell) = shell() else { return };
    for (tool, extension) in COMPRESSORS {
        shell.ok(&format!("{tool} < want.raw > \"{tool}'s, a.raw.{extension}\""));
        let error = shell
            .refused(&format!("lunkeep-target serve --check --disk \"{tool}'s,, a.raw.{extension}\""), tool);
        let [serve, convert] = suggested_commands(&error)[..] else { panic!("{error}") };
        shell.ok(&format!(
            "{convert}; qemu-img compare -f vhdx -F raw {tool}*.vhdx want.raw; rm {tool}*.vhdx"
        ));
        shell.assert_serves_expected(shell.serve(serve), 1);
    }
}

#[test]
#[ignore = "system tier"]
fn suggested_commands_for_unsupported_files_work() {
    let Some(shell) = shell() else { return };
    for format in ["qed", "parallels"] {
        shell.ok(&format!("qemu-img convert -f raw -O {format} want.raw ./{format}:a.img"));
        let error = shell.assert_copy_refused(&format!("{format}:a.img"), "not supported");
        let [convert] = suggested_commands(&error)[..] else { panic!("{error}") };
        shell.ok(convert);
        shell.converts(&format!("{format}:a.img.vhdx"));
    }
    shell.ok("cp want.raw disk.raw; tar -cf a.tar disk.raw; gzip -k a.tar; cp a.tar backup.img");
    for archive in ["a.tar", "a.tar.gz"] {
        shell.ok("rm disk.raw");
        let error = shell.assert_copy_refused(archive, "tar archive");
        let [extract] = suggested_commands(&error)[..] else { panic!("{error}") };
        shell.ok(extract);
        shell.converts("disk.raw");
    }
    // A raw disk that contains a tar archive is copied unchanged, since a guest may have written the archive.
    shell.ok("lunkeep-target image convert backup.img b.raw; cmp backup.img b.raw");

    shell.ok("qemu-img convert -f raw -O qcow2 want.raw a.qcow2");
    let error = shell.run("lunkeep-target image check a.qcow2").expect_failure();
    shell.ok(&suggested_commands(&error)[0].replace("IMAGE", "a.qcow2"));
    // Bit 1 of the incompatible features marks the image as corrupt.
    shell.edit("a.qcow2", |bytes| bytes[79] |= 2);
    shell
        .ok(&suggested_commands(&shell.assert_copy_refused("a.qcow2", "corrupt"))[0]
            .replace("IMAGE", "a.qcow2"));
    shell.converts("a.qcow2");
    // Hide the backing file's format by changing the type of the qcow2 header extension that records it.
    shell.ok("cp want.raw base; qemu-img create -q -f qcow2 -b base -F raw b.qcow2");
    shell.edit("b.qcow2", |bytes| {
        let at = bytes.windows(4).position(|word| word == [0xe2, 0x79, 0x2a, 0xca]).unwrap();
        bytes[at] = 1;
    });
    let error = shell.assert_copy_refused("b.qcow2", "not recorded");
    shell.ok(&suggested_commands(&error)[0]
        .replace("BACKING", "base")
        .replace("FORMAT", "raw")
        .replace("IMAGE", "b.qcow2"));
    shell.converts("b.qcow2");
}

#[test]
#[ignore = "system tier"]
fn convert_fails_if_source_is_modified_concurrently() {
    let Some(shell) = shell() else { return };
    shell.ok(r#"yes | head -c 200M > large.raw; zstd -q large.raw
        printf '# Disk DescriptorFile\nversion=1\nRW 409600 FLAT "large.raw" 0\n' > flat.vmdk
        qemu-img create -q -f qcow2 -b large.raw -F raw top.qcow2; gzip top.qcow2"#);
    let (raw, packed) = ("large.raw", "large.raw.zst");
    for (source, changed) in [(raw, raw), (packed, packed), ("flat.vmdk", raw), ("top.qcow2.gz", raw)] {
        let outcome = shell.run(&format!(
            "(for i in $(seq 20000); do head -c 1 {changed} 1<>{changed}; sleep 0.002; done) >/dev/null 2>&1 &
             trap \"kill $!\" EXIT
             lunkeep-target image convert {source} new.vhdx"
        ));
        let error = outcome.expect_failure();
        assert!(error.contains(&format!("{changed} was modified by another process")), "{error}");
        shell.ok("test ! -e new.vhdx");
    }
}

#[test]
#[ignore = "system tier"]
fn signal_during_a_copy_leaves_no_file() {
    let Some(shell) = Shell::with(&["strace"]) else { return };
    // strace delays each write, so that the copy is still running when the signal arrives.
    shell.ok("yes | head -c 100M > large.raw");
    let before = shell.names();
    let outcome = shell.run(
        "strace -D -f -o /dev/null -e trace=pwrite64,pwritev -e inject=pwrite64,pwritev:delay_enter=100ms \
             lunkeep-target serve --listen 127.0.0.1:0 --disk new.vhdx,from=large.raw &
         for i in $(seq 3000); do if ls .lunkeep-new-* >/dev/null 2>&1; then break; fi; sleep 0.01; done
         kill $!; wait $!",
    );
    assert!(outcome.code() == Some(1) && outcome.stderr.contains("stopped by a signal"), "{outcome}");
    assert_eq!(shell.names(), before);
}

#[test]
#[ignore = "system tier"]
fn convert_through_qemu_reports_low_open_file_limit() {
    let Some(shell) = Shell::with(&["qemu-img", "qemu-nbd"]) else { return };
    shell.ok("qemu-img convert -f raw -O vmdk want.raw a.vmdk");
    shell.refused("ulimit -n 17; lunkeep-target image convert a.vmdk new.vhdx", "raise the limit");
    shell.ok("ulimit -n 32; lunkeep-target image convert a.vmdk new.raw; cmp new.raw want.raw");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn signal_during_decompression_leaves_no_file() {
        let Some(shell) = shell() else { return };
        bomb(&shell);
        shell.ok("mkdir out");
        let before = shell.names();
        let serve = "serve --listen 127.0.0.1:0 --disk out/a.raw,from=bomb.raw.zst";
        let convert = "image convert bomb.raw.zst out/a.raw";
        for (command, signal) in [(convert, Signal::KILL), (convert, Signal::INT), (serve, Signal::TERM)] {
            let mut daemon = Daemon::start(&mut shell.command(&format!("exec lunkeep-target {command}")));
            let unpacked = || {
                let open = fs::read_dir(format!("/proc/{}/fd", daemon.id()))
                    .unwrap()
                    .flatten()
                    .map(|entry| entry.path());
                let mut beside =
                    open.filter(|link| link.read_link().is_ok_and(|file| file.starts_with(shell.at("out"))));
                beside.find_map(|link| link.metadata().ok().filter(|file| file.len() == u64::from(SIZE)))
            };
            let start = Instant::now();
            let file = loop {
                if let Some(file) = unpacked() {
                    break file;
                }
                assert!(start.elapsed() < TIMEOUT, "{daemon}");
                std::thread::sleep(Duration::from_millis(10));
            };
            assert!(file.nlink() == 0 && file.blocks() * 512 < 1 << 20, "{file:?}");
            if command == serve {
                daemon.wait_for_log("decompressing the golden image: ");
            }
            daemon.signal(signal);
            assert!(daemon.wait(TIMEOUT).is_some_and(|status| !status.success()), "{daemon}");
            assert_eq!(shell.names(), before);
        }
    }
}
