//! Every installation method yields programs that serve a disk without the checkout.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::{Folder, Target};

use crate::packaging::{repository, run};

const PROGRAMS: [&str; 2] = ["lunkeep-target", "lunkeep-initiator"];
const CRATES: [&str; 11] = [
    "lunkeep-common",
    "lunkeep-console",
    "lunkeep-host",
    "lunkeep-target",
    "lunkeep-target-image",
    "lunkeep-target-protocol",
    "lunkeep-target-engine",
    "lunkeep-target-volume",
    "lunkeep-initiator",
    "lunkeep-initiator-client",
    "lunkeep-initiator-node",
];
/// Timeout for one build, in seconds.
const LIMIT: u64 = 3600;

/// A clone of the committed sources in a temporary directory. All builds share one build directory.
struct Sandbox(tempfile::TempDir);

impl Sandbox {
    fn new() -> Self {
        let sandbox = Self(tempfile::tempdir().unwrap());
        sandbox.run(Command::new("git").args(["clone", "-q"]).arg(repository()).arg("clone"), "");
        fs::create_dir(sandbox.path("build")).unwrap();
        std::os::unix::fs::symlink(sandbox.path("build"), sandbox.path("clone/.build")).unwrap();
        sandbox
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn run(&self, command: &mut Command, directory: &str) -> String {
        command.current_dir(self.path(directory)).env("CARGO_TARGET_DIR", self.path("build"));
        command.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0");
        command.env_remove("LUNKEEP_COMMIT");
        // Skip the crates' long random tests, which a full run already covers in another step.
        command.env_remove("LUNKEEP_TIER");
        run(command, LIMIT).expect_success()
    }

    fn cargo(&self, arguments: &str, directory: &str) -> String {
        self.run(Command::new(env!("CARGO")).args(arguments.split(' ')), directory)
    }

    /// Packages the crates and unpacks them into the workspace `crates`, which uses them in place of the
    /// crates.io versions.
    fn unpack_crates(&self) {
        self.cargo(&format!("package --locked --no-verify -p {}", CRATES.join(" -p ")), "clone");
        let mut manifest =
            format!("[workspace]\nresolver = \"3\"\nmembers = {CRATES:?}\n[patch.crates-io]\n");
        for name in CRATES {
            let archive = self.path(&format!("build/package/{name}-{}.crate", env!("CARGO_PKG_VERSION")));
            let directory = format!("crates/{name}");
            fs::create_dir_all(self.path(&directory)).unwrap();
            self.run(Command::new("tar").args(["--strip-components=1", "-xf"]).arg(archive), &directory);
            for file in ["LICENSE-MIT", "LICENSE-APACHE"]
                .into_iter()
                .chain(PROGRAMS.contains(&name).then_some("README.md"))
            {
                let packaged = fs::read(self.path(&directory).join(file)).unwrap();
                assert!(packaged == fs::read(self.path("clone").join(file)).unwrap(), "{name}: {file}");
            }
            manifest += &format!("{name} = {{ path = \"{name}\" }}\n");
        }
        // Copy the repository's build profiles, because the unit tests need the checksum code to be
        // optimised.
        let original = fs::read_to_string(self.path("clone/Cargo.toml")).unwrap();
        manifest += &original[original.find("[profile.dev]").unwrap()..];
        fs::write(self.path("crates/Cargo.toml"), manifest).unwrap();
        fs::copy(self.path("clone/Cargo.lock"), self.path("crates/Cargo.lock")).unwrap();
    }
}

/// Serves a new image, writes to it and reads it back, using the target and initiator programs in `bin`.
pub(super) fn serves_a_disk(bin: &Path) {
    let folder = Folder::new();
    let mut serve = Command::new(bin.join("lunkeep-target"));
    serve.args(["serve", "--json", "--listen", "127.0.0.1:0", "--disk", "disk.vhdx,size=16M"]);
    serve.current_dir(folder.path());
    let target = Target::start(serve);
    let data: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
    folder.write("data", &data);
    for arguments in ["write -i data", "read -o back --length 1M"] {
        let mut command = Command::new(bin.join("lunkeep-initiator"));
        command.args(arguments.split(' ')).args([&target.url(0), "--state", "state"]);
        run(command.current_dir(folder.path()), 120).expect_success();
    }
    assert!(fs::read(folder.file("back")).unwrap() == data, "{}", bin.display());
    target.stop();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn each_install_method_serves_disk() {
        if !repository().join(".git").exists() {
            return skip("installation", "needs a git checkout");
        }
        let sandbox = Sandbox::new();
        let mut installed = Vec::new();
        let commit = sandbox.run(Command::new("git").args(["rev-parse", "--short=10", "HEAD"]), "clone");

        let readme = fs::read_to_string(sandbox.path("clone/README.md")).unwrap();
        let install =
            readme.split('`').find_map(|code| code.strip_prefix("cargo install --locked --git URL "));
        let url = format!("file://{}", sandbox.path("clone").display());
        sandbox.cargo(&format!("install --locked --git {url} {} --debug --root git", install.unwrap()), "");
        installed.push("git/bin");

        if foreign::available_for("the Debian package", &["dpkg-deb"]) {
            let mut build = Command::new(sandbox.path("clone/packaging/build-deb"));
            let deb = sandbox.run(build.args(["--profile", "dev"]), "clone");
            sandbox.run(Command::new("dpkg-deb").args(["-x", deb.trim(), "../deb"]), "clone");
            installed.push("deb/usr/bin");
        }

        sandbox.unpack_crates();
        fs::remove_dir_all(sandbox.path("clone")).unwrap();
        sandbox.cargo("build --workspace", "crates");
        fs::create_dir(sandbox.path("crates/bin")).unwrap();
        for name in PROGRAMS {
            fs::copy(sandbox.path("build/debug").join(name), sandbox.path("crates/bin").join(name)).unwrap();
        }
        installed.push("crates/bin");

        for bin in &installed {
            serves_a_disk(&sandbox.path(bin));
            let suffix = if *bin == "crates/bin" { String::new() } else { format!(" ({})", commit.trim()) };
            for name in PROGRAMS {
                let version = sandbox.run(Command::new(sandbox.path(bin).join(name)).arg("--version"), "");
                assert_eq!(version, format!("{name} {}{suffix}\n", env!("CARGO_PKG_VERSION")), "{bin}");
            }
        }
        sandbox.cargo("test --workspace --no-fail-fast", "crates");
    }
}
