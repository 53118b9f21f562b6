//! The arguments that Lunkeep adds to the user's QEMU command line.
//!
//! Both ends of a migration must have the same devices in the same order, so the devices depend only on the
//! user's words and the names of the LUNs. QEMU itself checks the user's words; this only looks for a few options.

use std::path::Path;
use std::process::Command;

use super::error::Error;
use super::guest::{Channel, Guest, Lun};

/// The options that would take the guest out of Lunkeep's control, and why.
const REFUSED: [(&str, &str); 5] = [
    ("-daemonize", "Lunkeep must remain the parent of QEMU"),
    ("-incoming", "Lunkeep adds it when the guest migrates"),
    ("-S", "Lunkeep decides when the guest runs"),
    ("-snapshot", "the guest's writes must reach its LUNs"),
    ("-no-shutdown", EXIT_AT_POWER_OFF),
];
const EXIT_AT_POWER_OFF: &str = "QEMU must exit when the guest powers off";

const DISPLAY_OPTIONS: [&str; 4] = ["-display", "-nographic", "-vnc", "-spice"];

/// High enough that every device to which the user gives a `bootindex`, such as an installer, comes first.
const BOOT_INDEX: u32 = 1000;

/// The length of a virtio disk's serial number (VIRTIO 1.2, 5.2.6).
const SERIAL_MAX: usize = 20;

/// Returns the user's `words`, followed by Lunkeep's arguments. The guest starts paused.
pub(super) fn complete(words: &[String], guest: &Guest) -> Result<Vec<String>, Error> {
    let user = UserLine::new(words);
    user.check()?;
    let mut line = words.to_vec();
    for lun in &guest.luns {
        add(&mut line, "-blockdev", &lun.nbd_node(0).to_string());
        add(&mut line, "-blockdev", &lun.raw_node(0).to_string());
        if !user.mentions(&lun.node_name()) {
            add(&mut line, "-device", &disk_device(lun, &user));
        }
    }
    if let Some(device) = panic_device(&user) {
        add(&mut line, "-device", device);
    }
    if !DISPLAY_OPTIONS.iter().any(|option| user.has(option)) {
        add(&mut line, "-display", "none");
    }
    for (channel, id, role) in [
        (Channel::Supervisor, "lunkeep-supervisor", "server=off"),
        (Channel::Actions, "lunkeep-actions", "server=on,wait=off"),
        (Channel::Monitor, "lunkeep-monitor", "server=on,wait=off"),
    ] {
        let path = escape(&guest.socket(channel));
        add(&mut line, "-chardev", &format!("socket,id={id},path={path},{role}"));
        add(&mut line, "-qmp", &format!("chardev:{id}"));
    }
    line.push("-S".to_owned());
    Ok(line)
}

/// Checks the user's `words` without starting a guest. QEMU rejects unknown options before it prints its version.
pub(super) fn try_out(words: &[String]) -> Result<(), Error> {
    UserLine::new(words).check()?;
    let Some((program, arguments)) = words.split_first() else { return Ok(()) };
    let output = Command::new(program).args(arguments).arg("-version").output();
    let output = output.map_err(|error| Error::Spawn { program: program.clone(), error })?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(Error::Line(message.lines().next().unwrap_or_default().to_owned()))
}

fn add(line: &mut Vec<String>, option: &str, value: &str) {
    line.push(option.to_owned());
    line.push(value.to_owned());
}

/// QEMU reads a doubled comma as part of the value.
fn escape(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

fn disk_device(lun: &Lun, user: &UserLine<'_>) -> String {
    let serial: String = lun.name.chars().take(SERIAL_MAX).collect();
    // By default QEMU pauses the guest when the storage is full, and nothing would resume it.
    let mut device = format!("virtio-blk-pci,drive={},serial={serial},werror=report", lun.node_name());
    // Firmware ignores the order of `-boot` once any device has a `bootindex`.
    if lun.index == 0 && !user.has("-boot") {
        device.push_str(&format!(",bootindex={BOOT_INDEX}"));
    }
    device
}

/// The device through which the guest reports a panic. POWER and s390x guests need none.
fn panic_device(user: &UserLine<'_>) -> Option<&'static str> {
    if ["pvpanic", "pvpanic-pci"].iter().any(|device| user.mentions(device)) {
        return None;
    }
    let machine = user.machine().unwrap_or_default();
    match user.architecture() {
        "x86_64" | "i386" if machine != "none" => Some("pvpanic"),
        "aarch64" | "arm" | "riscv64" if machine.starts_with("virt") => Some("pvpanic-pci"),
        _ => None,
    }
}

/// The user's words. One of them may be a whole shell command, so they are split again at spaces.
struct UserLine<'a> {
    words: Vec<&'a str>,
}

impl<'a> UserLine<'a> {
    fn new(given: &'a [String]) -> Self {
        let mut words = Vec::new();
        for word in given.iter().flat_map(|word| word.split_whitespace()) {
            let word = word.trim_matches(['\'', '"']);
            // QEMU accepts each option with one dash or two.
            words.push(if word.starts_with("--") { &word[1..] } else { word });
        }
        Self { words }
    }

    fn check(&self) -> Result<(), Error> {
        for (option, reason) in REFUSED {
            if self.has(option) {
                return Err(Error::Option { option, reason });
            }
        }
        if self.settings(&["-action"]).contains(&"shutdown=pause") {
            return Err(Error::Option { option: "-action shutdown=pause", reason: EXIT_AT_POWER_OFF });
        }
        Ok(())
    }

    fn has(&self, option: &str) -> bool {
        self.words.contains(&option)
    }

    /// Whether `name` occurs as a whole, and not as part of a longer name or a path.
    fn mentions(&self, name: &str) -> bool {
        self.words.iter().any(|word| word.split(is_separator).any(|part| part == name))
    }

    /// The parts between commas of all values of these options.
    fn settings(&self, options: &[&str]) -> Vec<&'a str> {
        let mut settings = Vec::new();
        for [option, value] in self.words.array_windows() {
            if options.contains(option) {
                settings.extend(value.split(','));
            }
        }
        settings
    }

    fn machine(&self) -> Option<&'a str> {
        for setting in self.settings(&["-machine", "-M"]) {
            let name = setting.strip_prefix("type=").unwrap_or(setting);
            if !name.contains('=') {
                return Some(name);
            }
        }
        None
    }

    /// The guest's architecture. Programs with other names, such as `qemu-kvm`, run guests of the host's.
    fn architecture(&self) -> &'a str {
        for word in &self.words {
            let program = word.rsplit('/').next().unwrap_or(word);
            if let Some(architecture) = program.strip_prefix("qemu-system-") {
                return architecture;
            }
        }
        std::env::consts::ARCH
    }
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric() && !"-_./".contains(character)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guest() -> Guest {
        let data = Lun { index: 0, name: "DATA".to_owned(), socket: "/a,b/0-0.sock".to_owned() };
        let second = Lun { index: 1, name: "DATA_2".to_owned(), socket: "/a,b/0-1.sock".to_owned() };
        Guest { luns: vec![data, second], base: "/a,b/0-0.sock".into() }
    }

    /// Completes `line` as an array and as a shell string, and returns what is added to both.
    fn added(line: &str) -> Result<Vec<String>, Error> {
        let array: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let shell = ["/bin/sh", "-c", &format!("exec {line} \"$@\""), "qemu"].map(str::to_owned);
        let from_array = complete(&array, &guest());
        let from_shell = complete(&shell, &guest());
        assert_eq!(from_array.is_ok(), from_shell.is_ok(), "{line}");
        let added = from_array?.split_off(array.len());
        assert_eq!(added, from_shell?.split_off(shell.len()), "{line}");
        Ok(added)
    }

    fn values(line: &str, option: &str) -> Vec<String> {
        let mut values = Vec::new();
        for [name, value] in added(line).unwrap().array_windows() {
            if name == option {
                values.push(value.clone());
            }
        }
        values
    }

    #[test]
    fn each_lun_gets_a_disk_and_the_first_boots() {
        let expected = [
            "virtio-blk-pci,drive=lun-data,serial=DATA,werror=report,bootindex=1000",
            "virtio-blk-pci,drive=lun-data_2,serial=DATA_2,werror=report",
            "pvpanic",
        ];
        assert_eq!(values("qemu-system-x86_64 -m 2G", "-device"), expected);
        assert!(!values("qemu-system-x86_64 -boot d", "-device")[0].contains("bootindex"));
    }

    #[test]
    fn a_lun_that_the_user_attaches_gets_only_its_nodes() {
        for device in ["scsi-hd,drive=lun-data_2", r#"'{"driver":"nvme","drive":"lun-data_2"}'"#] {
            let line = format!("qemu-system-x86_64 -device {device} -D /var/log/lun-data");
            let devices = values(&line, "-device");
            assert!(devices[0].contains("drive=lun-data,"), "{devices:?}");
            assert_eq!(devices[1], "pvpanic");
            assert_eq!(values(&line, "-blockdev").len(), 4);
        }
    }

    #[test]
    fn a_comma_in_a_path_is_escaped_only_outside_json() {
        assert!(values("qemu-kvm", "-chardev")[1].contains("path=/a,,b/0-0.qmp,"));
        assert!(values("qemu-kvm", "-blockdev")[0].contains(r#""path":"/a,b/0-0.sock""#));
    }

    #[test]
    fn the_users_display_is_kept() {
        assert_eq!(values("qemu-kvm -name display", "-display"), ["none"]);
        for choice in ["-vnc :1", "--display vnc=:1", "-nographic", "-spice port=5900"] {
            assert!(values(&format!("qemu-kvm {choice}"), "-display").is_empty(), "{choice}");
        }
    }

    #[test]
    fn the_panic_device_suits_the_machine() {
        for (line, expected) in [
            ("/usr/bin/qemu-system-x86_64 -machine q35,accel=kvm", Some("pvpanic")),
            ("qemu-system-x86_64 -device pvpanic-pci", None),
            ("qemu-system-x86_64 -M none", None),
            ("qemu-system-aarch64 -machine accel=kvm,type=virt-7.2", Some("pvpanic-pci")),
            ("qemu-system-aarch64 -M raspi3b", None),
            ("qemu-system-s390x", None),
        ] {
            assert_eq!(values(line, "-device").get(2).map(String::as_str), expected, "{line}");
        }
    }

    #[test]
    fn options_that_escape_supervision_are_refused_by_name() {
        for option in ["-daemonize", "-incoming", "-S", "-snapshot", "-no-shutdown", "-action shutdown=pause"]
        {
            let error = added(&format!("qemu-kvm {option}")).unwrap_err().to_string();
            assert!(error.contains(&format!("has {option},")), "{error}");
        }
        assert!(added("qemu-kvm --daemonize").is_err());
        assert!(added("qemu-kvm -s -smp 2 -action panic=pause").is_ok());
    }
}
