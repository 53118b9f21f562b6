//! Reports readiness, shutdown and liveness to the service manager (sd_notify(3)).
//!
//! Nothing is sent without `NOTIFY_SOCKET`. Send errors are ignored: the manager has its own timeouts.

use std::ffi::OsString;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// The service manager.
#[derive(Debug)]
pub(crate) struct ServiceManager {
    socket: UnixDatagram,
    address: SocketAddr,
    /// The watchdog timeout.
    watchdog: Option<Duration>,
}

impl ServiceManager {
    /// The manager that started this process, if any. `variable` looks up an environment variable.
    #[must_use]
    pub(crate) fn of_process(variable: &dyn Fn(&str) -> Option<OsString>) -> Option<Self> {
        let name = variable("NOTIFY_SOCKET")?;
        let address = match name.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name),
            None => SocketAddr::from_pathname(&name),
        };
        let number = |name: &str| variable(name)?.to_str()?.parse::<u64>().ok();
        // Ignore the watchdog if `WATCHDOG_PID` names another process (sd_watchdog_enabled(3)).
        let own = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
        let watchdog = number("WATCHDOG_USEC").filter(|micros| own && *micros > 0).map(Duration::from_micros);
        let socket = UnixDatagram::unbound().ok()?;
        // Use a non-blocking socket, so that sending cannot hang if the service manager stops reading.
        socket.set_nonblocking(true).ok()?;
        Some(Self { socket, address: address.ok()?, watchdog })
    }

    /// How often to call [`ServiceManager::alive`]: half the watchdog timeout.
    #[must_use]
    pub(crate) fn pace(&self) -> Option<Duration> {
        self.watchdog.map(|limit| limit / 2)
    }

    /// Reports that initiators can log in.
    pub(crate) fn ready(&self, status: &str) {
        self.send(&format!("READY=1\nSTATUS={status}\n"));
    }

    /// Reports that shutdown has begun.
    pub(crate) fn stopping(&self) {
        self.send("STOPPING=1\nSTATUS=ending sessions and closing images\n");
    }

    /// Resets the watchdog.
    pub(crate) fn alive(&self) {
        self.send("WATCHDOG=1\n");
    }

    fn send(&self, text: &str) {
        if let Err(error) = self.socket.send_to_addr(text.as_bytes(), &self.address) {
            tracing::debug!(%error, "cannot notify the service manager");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readiness_is_sent_to_filesystem_and_abstract_sockets() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let name = format!("lunkeep-notify-{}", std::process::id());
        let abstract_address = SocketAddr::from_abstract_name(&name).unwrap();
        for (hears, variable) in [
            (UnixDatagram::bind(&path).unwrap(), path.clone().into_os_string()),
            (UnixDatagram::bind_addr(&abstract_address).unwrap(), format!("@{name}").into()),
        ] {
            let lookup = |asked: &str| match asked {
                "NOTIFY_SOCKET" => Some(variable.clone()),
                "WATCHDOG_USEC" => Some("3000000".into()),
                _ => None,
            };
            let manager = ServiceManager::of_process(&lookup).unwrap();
            assert_eq!(manager.pace(), Some(Duration::from_millis(1500)));
            manager.ready("targets 1");
            let mut text = [0; 100];
            let length = hears.recv(&mut text).unwrap();
            assert_eq!(&text[..length], b"READY=1\nSTATUS=targets 1\n");
        }
    }

    #[test]
    fn notification_does_not_block_when_socket_is_full() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let deaf = UnixDatagram::bind(&path).unwrap();
        let manager = ServiceManager::of_process(&|_| Some(path.clone().into())).unwrap();
        (0..5000).for_each(|_| manager.alive());
        assert_eq!(deaf.recv(&mut [0; 100]).unwrap(), "WATCHDOG=1\n".len());
    }

    #[test]
    fn watchdog_of_another_process_is_ignored() {
        assert!(ServiceManager::of_process(&|_| None).is_none());
        let other = |asked: &str| match asked {
            "NOTIFY_SOCKET" => Some("/nowhere".into()),
            "WATCHDOG_USEC" => Some("3000000".into()),
            "WATCHDOG_PID" => Some("1".into()),
            _ => None,
        };
        let manager = ServiceManager::of_process(&other).unwrap();
        assert_eq!(manager.pace(), None);
        manager.alive();
    }
}
