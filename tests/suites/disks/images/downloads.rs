//! Intact files, as the real tools make them: each gives the source's bytes, or its true reason and a command
//! that helps.

use lunkeep_tests::programs;
use lunkeep_tests::target::Target;

use super::shell::{Shell, suggested_commands};

/// The arguments of `image convert`, a script that makes the file from `want.raw`, and the refusals on the way.
/// Each refusal is its reason, and the arguments to use after running the command that it suggests.
type Case<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)]);

/// Shell functions for the scripts.
const FUNCTIONS: &str = r#"
    convert() { qemu-img convert -f raw "$@"; }
    killed() { qemu-io -c 'write -P 7 2M 64k' -c flush -c 'write -z 2M 64k' -c flush -c 'sigraise 9' "$@" || :; }
    describe() { echo "<Envelope><File id='f' href='$1'/><Disk fileRef='f'/></Envelope>" > a.ovf; }
    appliance() { cp --sparse=always want.raw d.raw; describe d.raw; }
"#;

fn check(tools: &[&str], cases: &[Case<'_>]) {
    for &(mut source, script, refusals) in cases {
        let Some(shell) = Shell::with(tools) else { return };
        println!("{script}");
        shell.ok(&format!("{FUNCTIONS}{script}"));
        for &(reason, next) in refusals {
            let error = shell.refused(&format!("lunkeep-target image convert {source} new.raw"), reason);
            for wrong in ["may be truncated", "is damaged", "format raw", "-f raw"] {
                // An image in another format may be what a guest wrote to a raw disk.
                assert!(
                    !error.contains(wrong) || wrong.ends_with("raw") && reason.ends_with("image"),
                    "{error}"
                );
            }
            let [command] = suggested_commands(&error)[..] else { panic!("{error}") };
            let command = command.replace("IMAGE", source).replace("KEYFILE", "key");
            // gzip's exit status 2 is a warning.
            shell.ok(&format!("{command} || [ $? = 2 ]"));
            source = next;
        }
        shell.converts(source);
    }
}

#[test]
#[ignore = "system tier"]
fn gzip_and_bzip2_files_are_read() {
    let attached = [("more than 64 KiB of other data", "a.raw")];
    check(
        &["gzip", "bzip2"],
        &[
            ("a.raw.gz", "cp want.raw a.raw; gzip -9 --rsyncable a.raw", &[]),
            ("a.raw.gzip", "gzip -n < want.raw > a.raw.gzip", &[]),
            // OpenWrt appends metadata and a signature.
            ("a.img.gz", r#"(gzip < want.raw; head -c 8 /dev/zero; echo '{"board": 1}') > a.img.gz"#, &[]),
            ("a.raw.gz", "(gzip < want.raw; echo) > a.raw.gz", &[]),
            ("a.raw.gz", "gzip < want.raw > a.raw.gz; truncate -s 1M a.raw.gz", &[]),
            ("a.raw.gz", "(split -b 65280 --filter=gzip want.raw; echo signed) > a.raw.gz", &[]),
            ("a.raw.gz", "(gzip < want.raw; seq 20000) > a.raw.gz", &attached),
            ("a.raw.bz2", "(bzip2 -9 < want.raw; echo signed) > a.raw.bz2", &[]),
            ("a.raw.bz2", "split -b 900k --filter=bzip2 want.raw > a.raw.bz2; truncate -s 1M a.raw.bz2", &[]),
            ("a.raw.bz2", "(bzip2 < want.raw; seq 20000) > a.raw.bz2", &attached),
            ("a.img", "gzip < want.raw > a.img", &[("compressed by gzip", "a.img.gz")]),
            ("a.raw.gz", "cp want.raw a.raw.gz", &[("lacks that signature", "a.raw")]),
            (
                "a.img.gz",
                "bzip2 < want.raw | gzip > a.img.gz",
                &[("compressed by bzip2", "a.img"), ("compressed by bzip2", "a.img.bz2")],
            ),
        ],
    );
}

#[test]
#[ignore = "system tier"]
fn xz_and_zstd_files_are_read() {
    let window = [("more than 512 MiB of memory", "a.raw")];
    check(
        &["xz", "zstd", "pzstd"],
        &[
            ("a.raw.xz", "xz -9 -T0 < want.raw > a.raw.xz", &[]),
            ("a.raw.xz", "xz -0e --check=crc32 < want.raw > a.raw.xz", &[]),
            ("a.raw.xz", "xz --check=none --x86 --delta=dist=4 --lzma2=preset=0 < want.raw > a.raw.xz", &[]),
            ("a.raw.xz", "xz --lzma2=dict=768M,mf=hc3 < want.raw > a.raw.xz", &window),
            ("a.raw.lzma", "xz -0 -F lzma < want.raw > a.raw.lzma", &[("compressed by lzma", "a.raw")]),
            (
                "-f raw a.raw.lzma",
                "xz -0 -F lzma < want.raw > a.raw.lzma",
                &[("compressed by lzma", "a.raw")],
            ),
            ("a.raw.zst", "zstd -q --ultra -22 want.raw -o a.raw.zst", &[]),
            ("a.raw.zst", "cat want.raw | zstd --long -T2 --rsyncable > a.raw.zst", &[]),
            ("a.raw.zstd", "zstd --fast=3 --no-check < want.raw > a.raw.zstd", &[]),
            ("a.raw.zst", "zstd --format=gzip < want.raw > a.raw.zst", &[]),
            ("a.raw.zst", "cat want.raw | zstd --long=31 > a.raw.zst", &window),
            ("a.img", "pzstd -q -p 2 want.raw -o a.img", &[("compressed by zstd", "a.img.zst")]),
        ],
    );
}

#[test]
#[ignore = "system tier"]
fn zstd_file_with_a_dictionary_names_the_option() {
    let Some(shell) = Shell::with(&["zstd"]) else { return };
    shell.ok("seq 50000 > samples; zstd -q --train -B1K --maxdict=4K samples -o dictionary
              zstd -q -D dictionary want.raw -o a.raw.zst");
    let error = shell.assert_copy_refused("a.raw.zst", "which zstd takes with -D");
    shell.ok(&format!("{} -D dictionary; cmp a.raw want.raw", suggested_commands(&error)[0]));
}

#[test]
#[ignore = "system tier"]
fn lz4_and_zip_files_name_their_tools() {
    check(
        &["lz4", "zip", "unzip"],
        &[
            ("a.raw.lz4", "lz4 < want.raw > a.raw.lz4", &[("compressed by lz4", "a.raw")]),
            ("-f raw a.raw.lz4", "lz4 -l < want.raw > a.raw.lz4", &[("compressed by lz4", "a.raw")]),
            ("a.zip", "cp want.raw d.raw; zip -qm a.zip d.raw", &[("zip archive", "d.raw")]),
            ("-f raw a.img.zip", "cp want.raw d.raw; zip -qm a.img.zip d.raw", &[("zip archive", "d.raw")]),
        ],
    );
}

/// A guest can write any signature to its disk, and a disk can have any name. Only both together are refused.
#[test]
#[ignore = "system tier"]
fn raw_disk_that_resembles_an_archive_is_copied() {
    let Some(shell) = Shell::with(&["zip", "xz", "gzip", "tar"]) else { return };
    shell.ok(r#"copied() { rm -f new.raw; lunkeep-target image convert -f raw $1 new.raw; cmp $2 new.raw; }
        echo data > file
        for pack in 'zip -q - file' 'xz -0c -F lzma file' 'gzip -c file' 'tar -cf - file'; do
            $pack > disk.img; truncate -s 1M disk.img; cp disk.img disk; gzip -kf disk.img
            for name in disk.img disk disk.img.gz; do copied $name disk; done
        done
        yes | head -c 1M > disk
        for name in d.zip d.7z d.lzma d.gz d.tar.gz d.ova; do cp disk $name; copied $name disk; done"#);
}

#[test]
fn serve_suggests_extracting_a_compressed_tar_archive() {
    let Some(shell) = Shell::with(&["tar", "gzip"]) else { return };
    for name in ["a.tar.gz", "a.tgz"] {
        shell.ok(&format!("cp want.raw d.raw; tar -Sz --remove-files -cf {name} d.raw"));
        let serve = format!("lunkeep-target serve --listen 127.0.0.1:0 --disk {name}");
        let error = shell.refused(&serve, "tar archive");
        let [command] = suggested_commands(&error)[..] else { panic!("{error}") };
        shell.ok(&format!("{command}; cmp d.raw want.raw"));
    }
}

#[test]
#[ignore = "system tier"]
fn compressed_qcow2_image_is_not_called_writable() {
    let Some(shell) = Shell::with(&["qemu-img"]) else { return };
    shell.ok("qemu-img convert -c -f raw -O qcow2 want.raw cloud.img");
    let disk = format!("{},format=qcow2,ro", shell.at("cloud.img").display());
    let target = Target::serve(programs!(), ["--disk", &disk]);
    let output = format!("{}{}", target.log(), target.document());
    target.stop();
    assert!(output.contains("cloud.img") && !output.contains("writable"), "{output}");
}

#[test]
#[ignore = "system tier"]
fn tar_archives_are_extracted_by_the_suggested_command() {
    for (source, options) in [
        ("a.tar", "--format=v7"),
        ("a.tar", "--format=pax -S"),
        ("a.tgz", "-Sz"),
        ("a.txz", "-J"),
        ("a.tbz2", "-j"),
        ("a.tar.zst", "--zstd"),
        ("-f raw a.tar.gz", "--format=oldgnu -Sz"),
    ] {
        let name = source.trim_start_matches("-f raw ");
        let script = format!("appliance; tar {options} --remove-files -cf {name} d.raw");
        check(&["tar", "gzip", "xz", "bzip2", "zstd"], &[(source, &script, &[("tar archive", "d.raw")])]);
    }
}

#[test]
fn appliances_are_read() {
    let sparse = [("sparse files", "d.raw")];
    let packed = |options| format!("appliance; tar {options} --remove-files -cf a.ova a.ovf d.raw");
    let listed = |sums| format!("appliance; {sums} > a.mf; tar --remove-files -cf a.ova a.ovf a.mf d.raw");
    check(
        &["tar", "gzip"],
        &[
            ("a.ova", &packed("--format=v7"), &[]),
            ("a.ova", &packed("-z"), &[]),
            ("a.ova", &packed("--transform=s,^,vm/,"), &[]),
            ("a.ova", &packed("--format=gnu -S"), &sparse),
            ("a.ova", &packed("--format=pax -S"), &sparse),
            ("a.ova", &packed("--format=pax -S --sparse-version=0.0"), &sparse),
            ("a.ova", &listed("sha256sum --tag a.mf a.ovf d.raw"), &[]),
            ("a.ova", &listed("md5sum --tag d.raw"), &[("no SHA1, SHA256 or SHA512 digest", "d.raw")]),
            ("a.ova", &listed("sha1sum --tag a.ovf"), &[("no digest of", "d.raw")]),
            ("a.ova", "appliance; tar --remove-files -cf a.ova d.raw", &[("no .ovf descriptor", "d.raw")]),
        ],
    );
}

const QEMU: [&str; 4] = ["qemu-img", "qemu-io", "qemu-nbd", "gzip"];

#[test]
#[ignore = "system tier"]
fn images_from_qemu_img_are_read() {
    for (name, options) in [
        ("a.qcow2", "qcow2 -o compat=0.10 -c"),
        ("a.qcow2", "qcow2 -o cluster_size=512,refcount_bits=1"),
        ("a.qcow2", "qcow2 -o cluster_size=2M,refcount_bits=64 -c"),
        ("a.qcow2", "qcow2 -o preallocation=metadata"),
        ("a.qcow2", "qcow2 -o preallocation=falloc,extended_l2=on"),
        ("a.qcow2", "qcow2 -o compression_type=zstd -c"),
        ("a.vmdk", "vmdk -o zeroed_grain=on,compat6=on"),
        ("a.vmdk", "vmdk -o subformat=streamOptimized,adapter_type=lsilogic"),
        ("a.vmdk", "vmdk -o subformat=twoGbMaxExtentFlat"),
        ("a.vdi", "vdi -o static=on"),
        ("a.vhd", "vpc -o subformat=fixed,force_size=on"),
        ("a.vhdx", "vhdx -o block_size=1M"),
    ] {
        check(&QEMU, &[(name, &format!("convert -O {options} want.raw {name}"), &[])]);
    }
}

#[test]
#[ignore = "system tier"]
fn images_of_killed_machines_are_read() {
    // The last command checks that the dirty bit is set.
    let dirty = |options| {
        format!(
            "convert -O qcow2 -o lazy_refcounts=on{options} want.raw a.qcow2; killed a.qcow2
             qemu-img info --output=json a.qcow2 | grep '\"dirty-flag\": true'"
        )
    };
    check(
        &QEMU,
        &[
            ("a.qcow2", &dirty(""), &[]),
            ("a.qcow2", &dirty(",extended_l2=on"), &[]),
            ("a.qcow2.gz", &format!("{}; gzip a.qcow2", dirty("")), &[]),
            (
                "b.qcow2",
                &format!("{}; qemu-img create -uf qcow2 -b a.qcow2 -F qcow2 b.qcow2 4M", dirty("")),
                &[],
            ),
            (
                "a.qcow2",
                "convert -O qcow2 want.raw a.qcow2; qemu-img bitmap --add a.qcow2 b; killed a.qcow2",
                &[],
            ),
            ("a.vmdk", "convert -O vmdk want.raw a.vmdk; killed a.vmdk", &[]),
            ("a.vdi", "convert -O vdi want.raw a.vdi; killed a.vdi", &[]),
            ("a.vhd", "convert -O vpc -o force_size=on want.raw a.vhd; killed a.vhd", &[]),
            ("a.vhdx", "convert -O vhdx -o block_size=1M want.raw a.vhdx; killed a.vhdx", &[]),
        ],
    );
    let Some(shell) = Shell::with(&QEMU) else { return };
    shell.ok(&format!("{FUNCTIONS}{}; cp a.qcow2 before", dirty("")));
    shell.assert_serves_expected(
        shell.serve("lunkeep-target serve --disk a.qcow2,ro --disk b.vhdx,from=a.qcow2"),
        2,
    );
    shell.ok("cmp a.qcow2 before; truncate -s 400K a.qcow2");
    shell.assert_copy_refused("a.qcow2", "truncated");
}

#[test]
#[ignore = "system tier"]
fn other_images_are_converted_by_the_suggested_command() {
    let encrypted = "printf secret > key
        convert --object secret,id=k,file=key -O qcow2 -o encrypt.format=aes,encrypt.key-secret=k want.raw a.qcow2";
    let on_qed = "convert -O qed want.raw a.qed; qemu-img create -f qcow2 -b a.qed -F qed a.qcow2";
    let bare = "convert -O vmdk -o subformat=monolithicFlat want.raw a.vmdk; sed -i 1d a.vmdk";
    let split = "convert -O vmdk -o subformat=twoGbMaxExtentSparse want.raw a.vmdk; gzip a.vmdk";
    check(
        &QEMU,
        &[
            ("a.qcow", "convert -O qcow want.raw a.qcow", &[("only 2 and 3", "a.qcow.vhdx")]),
            (
                "a.qcow2",
                "convert -O qcow2 -o data_file=a.data want.raw a.qcow2",
                &[("external data", "a.qcow2.vhdx")],
            ),
            ("a.qcow2", encrypted, &[("encrypted", "a.qcow2.vhdx")]),
            ("a.qcow2", on_qed, &[("has the format \"qed\"", "a.qcow2.vhdx")]),
            ("a.vmdk", bare, &[("without its first line", "a.vmdk.vhdx")]),
            ("a.vmdk.gz", split, &[("decompressed first", "a.vmdk")]),
            ("a.img", "convert -O vmdk want.raw a.img", &[("a VMDK image", "a.img.vmdk")]),
            (
                "a.qed.gz",
                "convert -O qed want.raw a.qed; gzip a.qed",
                &[("a QED image", "a.qed"), ("a QED image", "a.qed.vhdx")],
            ),
        ],
    );
}
