//! Tests that apply to both the LIO and the tgt importer.

mod lio;
mod tgt;

use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;

use super::*;

const TARGETS_CONF: &str = include_str!("../../../testdata/import/targets.conf");
const SAVECONFIG: &str = include_str!("../../../testdata/import/saveconfig.json");

/// A proptest configuration with a fixed seed: `LUNKEEP_SEED`, or 1 by default.
fn seeded(cases: u32) -> ProptestConfig {
    let seed = std::env::var("LUNKEEP_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let cases =
        if std::env::var_os("LUNKEEP_TIER").is_some_and(|tier| tier == "long") { cases * 20 } else { cases };
    ProptestConfig {
        cases,
        rng_seed: RngSeed::Fixed(seed),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

/// A directory with the images of the fixtures.
struct Host(tempfile::TempDir);

/// Selects everything, including targets that admit anyone.
fn open() -> Selection {
    Selection { allow_anyone: true, ..Selection::default() }
}

impl Host {
    fn new() -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        for name in ["a.img", "b.vhdx", "c.img", "d.img"] {
            std::fs::File::create(host.0.path().join(name)).unwrap().set_len(1 << 20).unwrap();
        }
        host
    }

    fn expand(&self, text: &str) -> String {
        text.replace("@DIR@", self.0.path().to_str().unwrap())
    }

    fn read_bytes(&self, bytes: &[u8], selection: &Selection) -> Result<Setup, String> {
        let (input, mut report) = (self.0.path().join("input"), Report::default());
        std::fs::write(&input, bytes).unwrap();
        let setup = read(&input, selection, &mut report);
        if report.problems.is_empty() { Ok(setup.unwrap()) } else { Err(report.problems.join("\n")) }
    }

    fn read(&self, text: &str) -> Result<Setup, String> {
        self.read_bytes(self.expand(text).as_bytes(), &open())
    }

    /// For each `(old, new, cause)` row, replaces `old` with `new` in the valid file `good`, and asserts that
    /// the import fails with an error that contains `cause`.
    #[track_caller]
    fn assert_refuses(&self, good: &str, rows: &[(&str, &str, &str)]) {
        for (old, new, cause) in rows {
            assert!(good.contains(old), "{old}");
            let error = self.read(&good.replacen(old, new, 1)).err().unwrap_or_default();
            assert!(error.contains(cause) && !error.contains("wonder"), "{new}: {error}");
        }
    }

    fn store(&self, setup: &Setup) -> Result<(), String> {
        let directory = tempfile::tempdir_in(self.0.path()).unwrap();
        write::store(setup, &directory.path().join("lab.toml")).map_err(|error| error.to_string())
    }
}

#[test]
fn encoding_and_line_ends_do_not_matter() {
    let host = Host::new();
    for text in [TARGETS_CONF, SAVECONFIG].map(|text| host.expand(text)) {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let variants = [
            windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            windows.into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            text.replace('\n', " \t\n\n").into_bytes(),
            format!("\n\n{}", text.trim_end()).into_bytes(),
        ];
        let expected = Ok(host.read(&text).unwrap());
        for (at, bytes) in variants.iter().enumerate() {
            assert_eq!(host.read_bytes(bytes, &open()), expected, "variant {at}");
        }
    }
}

#[test]
fn error_for_invalid_input_states_the_cause() {
    let host = Host::new();
    for (bytes, cause) in [
        (&b""[..], "no iSCSI target"),
        (b"{}", "no iSCSI target"),
        (b"// mine\n{\"storage_objects\": []}", "not a valid saveconfig.json"),
        (b"\x1f\x8b\x08\0", "gunzip"),
        (b"vhdxfile\0\0\0", "not a text file"),
        (b"{\"targets\": [\n{\"wwn\"", "line 2"),
        (b"<target iqn.\xe9>\n</target>", "input:1: it is not UTF-8"),
    ] {
        let error = host.read_bytes(bytes, &open()).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    assert!(host.read_bytes(b"# caf\xe9\n<target iqn.a>\n</target>", &open()).is_ok());
}

proptest! {
    #![proptest_config(seeded(100))]

    #[test]
    fn damaged_input_never_panics(
        good in proptest::sample::select(&[TARGETS_CONF, SAVECONFIG][..]),
        edits in proptest::collection::vec((any::<Index>(), 0..20usize, "[<>/*#\\\\\"=,:{}0-9é \n-]{0,3}"), 1..4),
    ) {
        let host = Host::new();
        let mut bytes = host.expand(good).into_bytes();
        for (at, len, new) in edits {
            let at = at.index(bytes.len());
            bytes.splice(at..bytes.len().min(at + len), new.into_bytes());
        }
        match host.read_bytes(&bytes, &open()) {
            Ok(setup) => prop_assert!(write::render(&setup, ".".as_ref(), "lab").0.parse::<toml::Table>().is_ok()),
            Err(error) => prop_assert!(!error.contains("wonder"), "{}", error),
        }
    }
}
