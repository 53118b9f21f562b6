//! A directory in which tests run commands as a user types them.

use std::fs;
use std::os::unix::fs::{FileExt, symlink};
use std::path::PathBuf;
use std::process::Command;

use lunkeep_tests::process::{self, Outcome};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::target::{TOOL_LIMIT, Target};
use lunkeep_tests::wire::Peer;
use lunkeep_tests::{foreign, programs, scratch};

/// The size of `want.raw`.
pub(super) const SIZE: u32 = 4 << 20;

pub(super) struct Shell {
    folder: tempfile::TempDir,
    programs: tempfile::TempDir,
}

impl Shell {
    /// A directory with the disk `want.raw`, which has holes, and data in its last sector. `None` unless the
    /// `tools` are installed.
    pub(super) fn with(tools: &[&str]) -> Option<Self> {
        foreign::available(tools).then_some(())?;
        let shell = Self { folder: scratch::folder(), programs: scratch::folder() };
        symlink(programs!().target, shell.programs.path().join("lunkeep-target")).unwrap();
        let (file, mut random) =
            (fs::File::create(shell.at("want.raw")).unwrap(), Random::new(seed("want.raw")));
        for (at, len) in [(512, 70_000), (1 << 20, 4096), (u64::from(SIZE) - 100_000, 100_000)] {
            let mut data = vec![0; len];
            random.fill(&mut data);
            // Make the data compressible, because QEMU stores a cluster compressed only if that saves space.
            data.iter_mut().for_each(|byte| *byte = *byte & 0x0f | 0x80);
            file.write_all_at(&data, at).unwrap();
        }
        Some(shell)
    }

    pub(super) fn at(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(super) fn command(&self, script: &str) -> Command {
        let own = [self.programs.path().to_owned(), foreign::root().join(".build/tools/bin")];
        let path = std::env::join_paths(
            own.into_iter().chain(std::env::split_paths(&std::env::var_os("PATH").unwrap())),
        );
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(&self.folder).env("PATH", path.unwrap());
        command
    }

    pub(super) fn run(&self, script: &str) -> Outcome {
        process::run(&mut self.command(script), TOOL_LIMIT)
    }

    #[track_caller]
    pub(super) fn ok(&self, script: &str) -> String {
        self.run(script).expect_success()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.ok("find . | sort").lines().map(str::to_owned).collect()
    }

    /// Checks that `script` fails with `reason`, and leaves no file behind. Returns the error.
    #[track_caller]
    pub(super) fn refused(&self, script: &str, reason: &str) -> String {
        let (before, outcome) = (self.names(), self.run(script));
        assert!(outcome.code() == Some(1) && outcome.stderr.contains(reason), "{reason}: {outcome}");
        assert_eq!(self.names(), before, "{outcome}");
        outcome.stderr
    }

    /// Checks with [`Self::refused`] that neither `image convert` nor `serve` with `from=` copies image
    /// `name`.
    #[track_caller]
    pub(super) fn assert_copy_refused(&self, name: &str, reason: &str) -> String {
        self.refused(
            &format!("exec lunkeep-target serve --listen 127.0.0.1:0 --disk new.vhdx,from={name}"),
            reason,
        );
        let error = self.refused(&format!("lunkeep-target image convert {name} new.vhdx"), reason);
        assert!(error.contains(name), "{error}");
        error
    }

    /// Checks that converting `source`, which may include options, gives `want.raw`.
    #[track_caller]
    pub(super) fn converts(&self, source: &str) {
        let before = self.names();
        self.ok(&format!(
            "lunkeep-target image convert {source} copy.raw; cmp copy.raw want.raw; rm copy.raw"
        ));
        assert_eq!(self.names(), before);
    }

    /// Starts `command`, which is a `lunkeep-target serve`.
    pub(super) fn serve(&self, command: &str) -> Target {
        Target::start(self.command(&format!("exec {command} --json --listen 127.0.0.1:0")))
    }

    /// Checks over iSCSI that LUNs `0..luns` each have the content of `want.raw`, and stops the target.
    #[track_caller]
    pub(super) fn assert_serves_expected(&self, target: Target, luns: u8) {
        let (wanted, mut peer) =
            (fs::read(self.at("want.raw")).unwrap(), Peer::login(target.portal(), &target.iqn(), 1));
        for lun in 0..luns {
            assert!(peer.is_ready(lun));
            let capacity = peer.command_in(lun, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).data;
            assert_eq!(capacity[..4], (SIZE / 512 - 1).to_be_bytes(), "LUN {lun}");
            for (index, part) in (0..).zip(wanted.chunks(256 << 10)) {
                assert!(peer.read_blocks(lun, index * 512, 512, 512).data == part, "LUN {lun}, part {index}");
            }
        }
        target.stop();
    }

    /// Writes the first `len` bytes of the file `from` to `to`.
    pub(super) fn copy_prefix(&self, from: &str, to: &str, len: impl FnOnce(usize) -> usize) {
        let bytes = fs::read(self.at(from)).unwrap();
        fs::write(self.at(to), &bytes[..len(bytes.len())]).unwrap();
    }

    pub(super) fn edit(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.at(name)).unwrap();
        change(&mut bytes);
        fs::write(self.at(name), bytes).unwrap();
    }
}

/// Extracts the commands that an error message suggests.
pub(super) fn suggested_commands(error: &str) -> Vec<&str> {
    let programs =
        ["lunkeep-target ", "qemu-img ", "tar ", "gzip ", "xz ", "zstd ", "bzip2 ", "lz4 ", "unzip ", "mv "];
    error
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(|text| programs.iter().any(|name| text.starts_with(name)))
        .collect()
}
