//! Tests of LUN identities set in the configuration (NAA, serial number, vendor): initiators see them, and
//! copies, claims and fences still work.

use super::*;

const IQN: &str = "iqn.2026-11.org.example:t";
const NAA: &str = "60000000000000000e00000000010001";

fn configure(folder: &Folder, luns: &[String]) -> std::path::PathBuf {
    let head = format!("control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'");
    folder.write("lab.toml", format!("{head}\n[[target.lun]]\n{}\n", luns.join("\n[[target.lun]]\n")))
}

fn lun(path: &str, more: &str) -> String {
    format!("path = '{path}'\nsize = '4M'\n{more}")
}

fn page(peer: &mut Peer, lun: u8, code: u8) -> Vec<u8> {
    peer.command_in(lun, &[0x12, 1, code, 4, 0, 0], 1024).data.split_off(4)
}

/// The logical unit's designators as `TYPE:VALUE`, binary ones in hexadecimal.
pub(super) fn designators(peer: &mut Peer, lun: u8) -> Vec<String> {
    let (body, mut at, mut all) = (page(peer, lun, 0x83), 0, Vec::new());
    while let Some(&[code_set, kind, _, len]) = body.get(at..at + 4) {
        let value = &body[at + 4..][..len.into()];
        let hex = || value.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
        let text = if code_set & 15 == 1 { hex() } else { String::from_utf8_lossy(value).into() };
        all.extend((kind & 0x30 == 0).then(|| format!("{kind}:{text}")));
        at += 4 + usize::from(len);
    }
    all
}

#[test]
fn configured_identity_is_reported_saved_and_reloaded() {
    let folder = Folder::new();
    let config = configure(&folder, &[lun("a.raw", "")]);
    let target = Target::configured(PROGRAMS, &config, &[]);
    let options = "second_naa=3000000100000001,t10_id=IET     00010001,vendor=IET,product=VIRTUAL-DISK,\
                   revision=0001,serial=beaf11,serial_width=36";
    PROGRAMS.ctl(
        &target,
        &["--save", "lun", "add", &format!("{},size=4M,naa=0x{NAA},{options}", folder.name("b.raw"))],
    );
    target.stop();

    let target = Target::configured(PROGRAMS, &config, &[]);
    let mut peer = Peer::login(target.portal(), IQN, 1);
    assert_eq!(designators(&mut peer, 1), ["1:IET     00010001", &format!("3:{NAA}"), "3:3000000100000001"]);
    assert_eq!(page(&mut peer, 1, 0x80), format!("{:>36}", "beaf11").into_bytes());
    assert_eq!(peer.command_in(1, &[0x12, 0, 0, 0, 36, 0], 36).data[8..], *b"IET     VIRTUAL-DISK    0001");
    assert_eq!(target.document()["targets"][0]["luns"][1]["naa"], NAA);

    let generated = designators(&mut peer, 0);
    configure(&folder, &[lun("a.raw", &format!("naa = '{NAA}'"))]);
    PROGRAMS.ctl(&target, &["reload"]);
    assert_eq!(designators(&mut peer, 0)[1..], [format!("3:{NAA}")]);
    assert_eq!(PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][0]["naa"], NAA);
    configure(&folder, &[lun("a.raw", "")]);
    PROGRAMS.ctl(&target, &["reload"]);
    assert_eq!(designators(&mut peer, 0), generated);
}

#[test]
fn reload_changes_lun_options_without_losing_spc2_reservation() {
    let folder = Folder::new();
    let target = Target::configured(PROGRAMS, &configure(&folder, &[lun("a.vhdx", "")]), &[]);
    let (mut peer, mut other) = (Peer::login(target.portal(), IQN, 1), Peer::login(target.portal(), IQN, 2));
    peer.is_ready(0);
    assert_eq!(peer.command_in(0, &[0x16, 0, 0, 0, 0, 0], 0).status, 0);
    for (options, sense) in
        [("read_only = true\nserial = 'S'", Some((7, 0x27, 0))), ("write_through = true", None)]
    {
        configure(&folder, &[lun("a.vhdx", options)]);
        assert_eq!(PROGRAMS.ctl(&target, &["reload"])["changed"][0], format!("{IQN}/0"));
        assert!(peer.is_ready(0));
        assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).sense_code(), sense);
        assert_eq!(page(&mut peer, 0, 0x80) == b"S", sense.is_some());
        other.is_ready(0);
        assert_eq!(other.read_blocks(0, 0, 1, 512).status, 0x18, "the RESERVE(6) reservation was lost");
    }
}

#[test]
fn write_through_overrides_a_saved_caching_page() {
    let folder = Folder::new();
    let list = [&[0, 0, 0, 0, 0x08, 0x12, 0x04][..], &[0; 17]].concat();
    for (options, refusal) in [("", None), ("write_through = true", Some((5, 0x26, 0)))] {
        let target = Target::configured(PROGRAMS, &configure(&folder, &[lun("a.vhdx", options)]), &[]);
        let mut peer = Peer::login(target.portal(), IQN, 1);
        peer.is_ready(0);
        assert_eq!(peer.command_out(0, &[0x15, 0x11, 0, 0, 24, 0], &list).sense_code(), refusal);
        let has_cache = peer.command_in(0, &[0x1a, 0x08, 0x08, 0, 255, 0], 255).data[6] & 0x04 != 0;
        assert_eq!(has_cache, refusal.is_none());
        target.stop();
    }
}

#[test]
fn duplicate_identifiers_are_refused() {
    let folder = Folder::new();
    let first = lun("a.raw", &format!("naa = '{NAA}'\nt10_id = 'ONE'\nserial = 'S'"));
    for (second, what) in [
        (format!("naa = '{}'", NAA.to_uppercase()), "same NAA designator"),
        (format!("naa = '5000000000000001'\nsecond_naa = '{NAA}'"), "same NAA designator"),
        ("t10_id = 'ONE'".into(), "same T10 designator"),
    ] {
        let config = configure(&folder, &[first.clone(), lun("b.raw", &second)]);
        for check in [&["--check"][..], &[]] {
            let error = PROGRAMS.refused(&[&["serve", config.to_str().unwrap()], check].concat(), 1);
            assert!(error.contains(what), "{second}: {error}");
        }
    }
    let second = lun("b.raw", "naa = '5000000000000001'\nt10_id = 'TWO'\nserial = 'S'");
    let target = Target::configured(PROGRAMS, &configure(&folder, &[first.clone(), second]), &[]);
    let add = |options: &str| format!("{},size=1M{options}", folder.name("c.raw"));
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "add", &add(&format!(",naa={NAA}"))]).contains("same NAA")
    );
    PROGRAMS.ctl(&target, &["--temporary", "lun", "add", &add("")]);
    let stored = PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][2]["naa"].clone();
    for naa in [format!("'{NAA}'"), stored.to_string()] {
        configure(&folder, &[first.clone(), lun("b.raw", &format!("naa = {naa}"))]);
        assert!(PROGRAMS.ctl_refused(&target, &["reload"]).contains("same NAA"));
    }
    assert!(PROGRAMS.refused(&["serve", "--disk", &add(&format!(",naa=3{NAA}"))], 2).contains("omit the 3"));
}

#[test]
fn identity_survives_revert_and_is_not_cloned() {
    let folder = Folder::new();
    let config = configure(&folder, &[lun("a.vhdx", &format!("naa = '{NAA}'\nvendor = 'IET'"))]);
    let target = Target::configured(PROGRAMS, &config, &[]);
    let mut peer = Peer::login(target.portal(), IQN, 1);
    let chosen = designators(&mut peer, 0);
    PROGRAMS.ctl(&target, &["snapshot", "create", "one"]);
    PROGRAMS.ctl(&target, &["snapshot", "revert", "one"]);
    PROGRAMS.ctl(&target, &["lun", "clone", "0", &folder.name("b.vhdx")]);
    assert_eq!(designators(&mut peer, 0), chosen);
    let clone = designators(&mut peer, 1).concat();
    assert!(!clone.contains(NAA) && !clone.contains("IET"), "{clone}");

    PROGRAMS.ctl(&target, &["lun", "remove", "0"]);
    let other = format!("{},size=4M,naa={NAA}", folder.name("c.raw"));
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "add", "--number", "0", &other]).contains("knows LUN 0 as")
    );
}

#[test]
fn copy_and_claim_commands_work_with_configured_naa() {
    let folder = Folder::new();
    folder.write("a.raw", vec![7; 4 << 20]);
    let luns = [
        lun("a.raw", &format!("naa = '{NAA}'\nvendor = 'LIO-ORG'")),
        lun("b.raw", "naa = '5000000000000001'"),
    ];
    let target = Target::configured(PROGRAMS, &configure(&folder, &luns), &[]);
    PROGRAMS.initiator_in(&folder, &["copy", &target.url(0), "--to", "1", "--length", "1M"]).expect_success();
    let state = folder.name("initiator");
    PROGRAMS.initiator(["claim", &target.url(0), "--state", &state, "--", "true"]).expect_success();
    target.stop();
    assert!(std::fs::read(folder.file("b.raw")).unwrap()[..1 << 20].iter().all(|byte| *byte == 7));
    // The claim must have kept its metadata outside the disk, so the image is unchanged.
    assert!(std::fs::read(folder.file("a.raw")).unwrap().iter().all(|byte| *byte == 7));
}

#[test]
fn explicit_raw_format_overrides_signature() {
    let folder = Folder::new();
    let mut disks = Vec::new();
    for (name, format) in [("a.img", "vhdx"), ("b", "vhd")] {
        PROGRAMS
            .target(["image", "create", "--size=4M", "--format", format, &folder.name(name)])
            .expect_success();
        disks.push(name);
    }
    for (name, head) in
        [("c.raw", &b"QFI\xfb\0\0\0\x03"[..]), ("d.disk", b"KDMV"), ("e.vhdx", b"# Disk DescriptorFile\n")]
    {
        folder.write(name, [head, &vec![0; 4096 - head.len()]].concat());
        disks.push(name);
    }
    let before: Vec<_> = disks.iter().map(|name| std::fs::read(folder.file(name)).unwrap()).collect();
    let luns: Vec<_> = disks.iter().map(|name| format!("path = '{name}'\nformat = 'raw'")).collect();
    let target = Target::configured(PROGRAMS, &configure(&folder, &luns), &[]);
    let mut peer = Peer::login(target.portal(), IQN, 1);
    for (lun, content) in (0u8..).zip(&before) {
        assert!(peer.is_ready(lun));
        assert_eq!(target.document()["targets"][0]["luns"][usize::from(lun)]["size"], content.len());
        assert_eq!(peer.read_blocks(lun, 0, 1, 512).data, content[..512]);
    }
    drop(peer);
    target.stop();
    assert!(
        disks
            .iter()
            .zip(&before)
            .all(|(name, content)| std::fs::read(folder.file(name)).unwrap() == *content)
    );
}
