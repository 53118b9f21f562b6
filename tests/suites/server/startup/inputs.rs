//! Handling of real-world input: unusual forms of names, URLs, sizes, paths and files.

use lunkeep_tests::foreign;
use lunkeep_tests::process::run;

use super::*;

const IQN: &str = "iqn.2026-11.org.example:inputs";
const SECRET: &str = "made/up+secret1";
const OWN_SECRET: &str = "target-secret-2";

/// Encodes text as the `>` redirection of Windows PowerShell does.
fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").replace('\n', "\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

fn serve(folder: &Folder, keys: &str) -> Target {
    let text =
        format!("state = 'state'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'\n{keys}\n");
    Target::configured(PROGRAMS, &folder.write("lab.toml", utf16(&text)), &[])
}

#[test]
fn reservation_of_nonstandard_initiator_name_survives_restart() {
    check_reservation_of_nonstandard_initiator_name_survives_restart(false);
}

#[test]
#[ignore = "system tier"]
fn reservation_of_nonstandard_initiator_name_survives_restart_with_foreign_tools() {
    check_reservation_of_nonstandard_initiator_name_survives_restart(true);
}

fn check_reservation_of_nonstandard_initiator_name_survives_restart(uses_tools: bool) {
    const NAME: &str = r#"iqn.PC79:Windows 10 <b>"it's"\,i,0x"#;
    let folder = Folder::new();
    let keys = format!("lun = [{{ path = 'a.raw', size = '1 MiB' }}]\ninitiator = [{{ name = {NAME:?} }}]");
    let target = serve(&folder, &keys);
    target.wait_for_log("not a standard iSCSI name");
    let login =
        |target: &Target, name: &str| Peer::login_with(target.portal(), IQN, 1, &[("InitiatorName", name)]);
    assert!(login(&target, "iqn.PC79:Windows 10").is_err());
    let mut peer = login(&target, NAME).unwrap();
    assert!(peer.is_ready(0));
    assert_eq!(peer.reserve_out(0, 0, 0, 7, 1), 0, "REGISTER with APTPL");
    assert_eq!(peer.reserve_out(0, 1, 7, 0, 0), 0, "RESERVE");
    drop(peer);
    target.stop();

    let target = serve(&folder, &keys);
    let mut peer = login(&target, NAME).unwrap();
    assert!(peer.is_ready(0));
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, 0, "the holder lost write access");
    target.wait_for_log(&format!("initiator={:?}", format!("{},i,0x800000000001", NAME.to_lowercase())));
    let in_json = Value::from(NAME.to_lowercase()).to_string();
    let status =
        PROGRAMS.initiator_in(&folder, &["pr", "status", &target.url(0), "--json", "--initiator-name", NAME]);
    let status = serde_json::from_str::<Value>(&status.expect_success()).unwrap();
    for shown in
        [PROGRAMS.ctl(&target, &["session", "list"]), PROGRAMS.ctl(&target, &["reservations"]), status]
    {
        assert!(shown.to_string().contains(&in_json), "{shown:#}");
    }
    if uses_tools && foreign::available_for("the printed command", &["iscsi-inq"]) {
        let line = target.document()["targets"][0]["connect"]["libiscsi"][1].as_str().unwrap();
        let line = line.replacen("iscsi-inq", "\"$0\"", 1);
        let tool = foreign::find("iscsi-inq").unwrap();
        run(Command::new("sh").args(["-c", &line]).arg(tool), TIMEOUT).expect_success();
    }
}

#[test]
#[ignore = "system tier"]
fn url_can_address_lun_above_255() {
    let folder = Folder::new();
    let target = serve(&folder, "lun = [{ path = 'a.raw', size = '1.5MB', number = 300 }]");
    let url = target.url(0);
    for url in [&url, &url.replace("/16684", "/300")] {
        assert_eq!(
            PROGRAMS.info(&folder, url, &[])["device"]["serial"],
            target.document()["targets"][0]["luns"][0]["serial"]
        );
    }
    if foreign::available(&["iscsi-readcapacity16"]) {
        let size = run(foreign::command("iscsi-readcapacity16").args(["-s", &url]), TIMEOUT).expect_success();
        assert_eq!(size.trim(), (3 << 19).to_string());
    }
}

fn serve_with_chap(folder: &Folder, encode: impl Fn(&str) -> Vec<u8>) -> Target {
    folder.write("user.secret", encode(SECRET));
    folder.write("own.secret", encode(OWN_SECRET));
    let keys = "lun = [{ path = 'a.raw', size = '1Mi' }]\nchap = [{ user = 'u', secret_file = 'user.secret' }]\n\
                mutual_chap = { user = 't', secret_file = 'own.secret' }";
    serve(folder, keys)
}

fn mutual_url(target: &Target, secret: &str, own: &str) -> String {
    let name = IQN.replace(':', "%3A");
    format!("iscsi://u%{secret}@{},1/{name}/0?target_user=t&target_password={own}", target.portal())
}

#[test]
fn windows_secret_files_are_decoded() {
    let encodings: [fn(&str) -> Vec<u8>; 3] = [
        |secret| utf16(&format!("{secret}\n")),
        |secret| format!("\u{feff}{secret}\r\n").into(),
        |secret| format!("{secret}\n\n").into(),
    ];
    for encode in encodings {
        let folder = Folder::new();
        let target = serve_with_chap(&folder, encode);
        PROGRAMS.info(&folder, &mutual_url(&target, SECRET, OWN_SECRET), &[]);
        let (user, own) = (folder.name("user.secret"), folder.name("own.secret"));
        let flags = ["--chap-user", "u", "--chap-secret-file", &user, "--target-secret-file", &own];
        PROGRAMS.info(&folder, &format!("{}?target_user=t", target.url(0)), &flags);
    }
}

#[test]
fn initiator_accepts_same_chap_urls_as_libiscsi() {
    check_initiator_accepts_same_chap_urls_as_libiscsi(false);
}

#[test]
#[ignore = "system tier"]
fn initiator_accepts_same_chap_urls_as_libiscsi_with_foreign_tools() {
    check_initiator_accepts_same_chap_urls_as_libiscsi(true);
}

fn check_initiator_accepts_same_chap_urls_as_libiscsi(uses_tools: bool) {
    let folder = Folder::new();
    let target = serve_with_chap(&folder, |secret| format!("\u{feff}{secret}\n").into());
    let has_libiscsi = uses_tools && foreign::available_for("libiscsi", &["iscsi-inq"]);
    let marked = [SECRET, OWN_SECRET].map(|secret| format!("\u{feff}{secret}"));
    for (secret, own, is_right) in [
        (SECRET, OWN_SECRET, true),
        (&marked[0], &marked[1], false),
        ("another-secret", OWN_SECRET, false),
        (SECRET, "another-secret", false),
    ] {
        let url = mutual_url(&target, secret, own) + "&header_digest=crc32c&auth=md5&other=1";
        let ours = PROGRAMS.initiator_in(&folder, &["info", &url]);
        assert!(ours.success() == is_right && ours.stderr.contains("unknown URL argument"), "{ours}");
        if has_libiscsi {
            let theirs = run(foreign::command("iscsi-inq").arg(&url), TIMEOUT);
            assert_eq!(theirs.success(), is_right, "{theirs}");
        }
    }
    let found = PROGRAMS
        .initiator_in(&folder, &["discover", &format!("iscsi://{}/", target.portal())])
        .expect_success();
    assert_eq!(found.trim(), format!("{},1 {IQN}", target.portal()));
}

#[test]
fn size_with_plus_sign_grows_disk_by_that_amount() {
    let folder = Folder::new();
    let target =
        serve(&folder, "lun = [{ path = 'a.raw', size = '1MB' }, { path = 'b.raw', size = '4 MiB' }]");
    PROGRAMS.ctl(&target, &["lun", "grow", "1", "+1M"]);
    PROGRAMS.ctl(&target, &["lun", "grow", &format!("{IQN}/1"), "+0.5Mi"]);
    assert!(PROGRAMS.ctl_refused(&target, &["lun", "grow", "2", "+1M"]).contains("no LUN 2"));
    target.stop();
    PROGRAMS.target(["image", "resize", &folder.name("a.raw"), "--size", "+1M"]).expect_success();
    let sizes = ["a.raw", "b.raw"].map(|name| folder.file(name).metadata().unwrap().len());
    assert_eq!(sizes, [2 << 20, 11 << 19]);
}

#[test]
fn typo_never_silently_creates_disk() {
    let folder = Folder::new();
    let start = ["serve", "--listen", "127.0.0.1:0", "--disk"];
    for (name, cause) in
        [(r"C:\disks\a.vhdx", "Windows path"), ("file=a.vhdx", "option name"), ("a/", "directory")]
    {
        let disk = format!("{},size=1M", folder.name(name));
        assert!(PROGRAMS.refused(&[&start[..], &[&disk]].concat(), 1).contains(cause), "{name}");
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    }
    folder.write("Data.raw", [0; 512]);
    // An existing image is served whatever its name.
    folder.write("file=b.raw", [0; 512]);
    let disks = [folder.name("data.raw,size=1024"), folder.name("file=b.raw,size=1M")];
    let target = Target::serve(PROGRAMS, disks.iter().flat_map(|disk| ["--disk", disk]));
    target.wait_for_log("without a unit is in bytes");
    target.wait_for_log("did you mean");
}

#[test]
fn configuration_errors_name_cause() {
    let folder = Folder::new();
    for (line, told) in [
        (&b"lun = [{ path = 'a.raw', siz = '1M' }]"[..], "did you mean `size`? Valid keys are `number`"),
        (b"lun = [{ path = 'a.raw', size = 10G }]", "in quotes"),
        (br#"lun = [{ path = "C:\disks\a.raw" }]"#, "backslash"),
        ("alias = \u{201c}a\u{201d}".as_bytes(), "typographic"),
        ("alias\u{a0}= 'a'".as_bytes(), "no-break space"),
        (b"# B\xfcro", "line 3 is not UTF-8"),
    ] {
        folder.write("bad.toml", [format!("[[target]]\nname = '{IQN}'\n").as_bytes(), line].concat());
        let error = PROGRAMS.target(["serve", "--check", &folder.name("bad.toml")]).expect_failure();
        assert!(error.contains(told), "{error}");
    }
}

#[test]
fn disk_given_without_its_flag_gets_a_command_that_serves_it() {
    let folder = Folder::new();
    PROGRAMS.target_in(&folder, "image create disk.vhdx --size 8M").expect_success();
    std::fs::copy(folder.file("disk.vhdx"), folder.file("no extension")).unwrap();
    folder.write("a,b.raw", [b'x'; 4096]);
    for name in ["disk.vhdx", "no extension", "a,b.raw", "new.vhdx,size=8M"] {
        let error = PROGRAMS.refused(&["serve", &folder.name(name)], 2);
        assert!(error.contains("is a disk, not a configuration file"), "{error}");
        let advice = error.split('`').nth(1).unwrap().replacen("lunkeep-target", "exec \"$0\"", 1);
        let mut command = Command::new("sh");
        command.args(["-c", &format!("{advice} --listen 127.0.0.1:0 --json"), PROGRAMS.target]);
        assert!(Target::start(command).login(1).is_ready(0), "{name}");
    }
    let error = PROGRAMS.refused(&["serve", "nbd://127.0.0.1/disk"], 2);
    assert!(error.contains("serve --disk nbd://127.0.0.1/disk`"), "{error}");

    // A configuration keeps its own errors, and may have any name.
    folder.write("zeroed.toml", [0; 512]);
    folder.write("lab.conf", utf16("[[target]\n"));
    for name in ["zeroed.toml", "lab.conf", "absent"] {
        assert!(!PROGRAMS.refused(&["serve", &folder.name(name)], 2).contains("--disk"), "{name}");
    }
    folder.write("lab.img", "target = []");
    PROGRAMS.target_in(&folder, "serve --check lab.img --no-control").expect_success();
}

#[test]
fn configuration_of_unknown_length_is_read_only_up_to_the_limit() {
    let (target, initiator) = (PROGRAMS.target, PROGRAMS.initiator);
    for (program, command) in [(target, "serve"), (target, "group restore"), (initiator, "node")] {
        let script = format!("yes '# comment' | head -c 5M | \"$0\" {command} /dev/stdin");
        let error = run(Command::new("sh").args(["-c", &script, program]), TIMEOUT).expect_failure();
        assert!(error.contains("exceeds the limit"), "{command}: {error}");
    }
}

#[test]
fn undetected_raw_disk_gets_options_that_open_it() {
    let folder = Folder::new();
    let disk = folder.name("disk");
    folder.write("disk", [0; 4096]);
    let error = PROGRAMS.refused(&["serve", "--check", "--disk", &disk], 1);
    assert!(error.contains("format=raw") && error.contains("-f raw"), "{error}");
    PROGRAMS.target_in(&folder, "serve --check --disk disk,format=raw").expect_success();
    PROGRAMS.target_in(&folder, "image info -f raw disk").expect_success();
}
