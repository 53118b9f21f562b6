//! Starts a headless browser that makes no connections of its own.

use std::path::Path;
use std::process::Command;

use lunkeep_tests::process::Daemon;

const CHROMIUM_FLAGS: &str = "--headless=new --disable-gpu --disable-dev-shm-usage --no-first-run --disable-quic \
    --disable-background-networking --disable-component-update --disable-sync --hide-scrollbars";

/// The tests use only addresses, so the first leaves no service within reach. The others stop the attempts.
const FIREFOX_PREFERENCES: [(&str, &str); 20] = [
    ("network.dns.disabled", "true"),
    ("network.trr.mode", "5"),
    ("network.proxy.type", "0"),
    ("network.http.http3.enable", "false"),
    ("network.captive-portal-service.enabled", "false"),
    ("network.connectivity-service.enabled", "false"),
    ("services.settings.server", "\"data:,#remote-settings-dummy/v1\""),
    ("app.normandy.enabled", "false"),
    ("app.update.disabledForTesting", "true"),
    ("extensions.update.enabled", "false"),
    ("extensions.systemAddon.update.enabled", "false"),
    ("media.gmp-manager.updateEnabled", "false"),
    ("datareporting.policy.dataSubmissionEnabled", "false"),
    ("datareporting.healthreport.uploadEnabled", "false"),
    ("browser.safebrowsing.malware.enabled", "false"),
    ("browser.safebrowsing.phishing.enabled", "false"),
    ("browser.region.network.url", "\"\""),
    ("browser.newtabpage.enabled", "false"),
    ("browser.startup.page", "0"),
    ("dom.push.connection.enabled", "false"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Engine {
    Chromium,
    Firefox,
}

impl Engine {
    fn program(self) -> Option<&'static str> {
        let names: &[_] = match self {
            Self::Chromium => &["chromium", "chromium-browser", "google-chrome"],
            Self::Firefox => &["firefox-esr", "firefox"],
        };
        let path = std::env::var_os("PATH")?;
        names
            .iter()
            .copied()
            .find(|name| std::env::split_paths(&path).any(|folder| folder.join(name).is_file()))
    }

    /// Returns the process and the `ADDRESS/PATH` of its remote control, unless it is not installed.
    pub(super) fn launch(self, profile: &Path) -> Option<(Daemon, String)> {
        let mut command = Command::new(self.program()?);
        command.arg("--remote-debugging-port=0");
        match self {
            Self::Chromium => {
                // Chromium refuses to start its sandbox as root.
                command.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
                command
                    .args(CHROMIUM_FLAGS.split_whitespace())
                    .arg(format!("--user-data-dir={}", profile.display()));
            }
            Self::Firefox => {
                let lines =
                    FIREFOX_PREFERENCES.map(|(name, value)| format!("user_pref(\"{name}\", {value});\n"));
                std::fs::create_dir(profile).unwrap();
                std::fs::write(profile.join("user.js"), lines.concat()).unwrap();
                // Without the variable, a release ignores `services.settings.server`.
                command.env("MOZ_REMOTE_SETTINGS_DEVTOOLS", "1").env("HOME", profile);
                command.args(["--headless", "--no-remote", "--profile"]).arg(profile);
            }
        }
        let process = Daemon::start(command.arg("about:blank"));
        let line = process.wait_for_log("listening on ws://");
        let url = line.split("ws://").nth(1).expect("a URL").trim();
        let url = if self == Self::Firefox { format!("{url}/session") } else { url.into() };
        Some((process, url))
    }
}
