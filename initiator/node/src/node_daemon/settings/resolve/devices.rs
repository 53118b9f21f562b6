//! The `device` key of `[[group.lun]]`. Each device becomes a resource on which all others of its group
//! depend. It is restarted, stopped and killed like any other resource, and killing it fails its I/O.

use std::path::{Path, PathBuf};

use super::Resolver;
use crate::limits::RESOURCES_MAX;
use crate::node_daemon::settings::model::DEVICE_PREFIX;
use crate::node_daemon::settings::tables::{Device, Group, Lun};
use crate::node_daemon::settings::{LunSettings, ResourceSettings, Start};

impl Resolver<'_> {
    /// Builds the resource that provides the LUN's block device, if `device` is set. `earlier` is the number
    /// of devices that the group already has.
    pub(super) fn device(
        &mut self,
        group: &Group,
        table: &Lun,
        lun: &LunSettings,
        earlier: usize,
    ) -> Option<ResourceSettings> {
        let device = table.device.as_ref()?;
        let link = match device.get_ref() {
            Device::Wanted(false) => return None,
            Device::Wanted(true) => PathBuf::from_iter(["/dev/lunkeep", group.name.get_ref(), &lun.name]),
            Device::Link(path)
                if Path::new(path).file_name().is_none() || path.ends_with('/') || path.contains('\0') =>
            {
                let help = "write `true` for /dev/lunkeep/GROUP/LUN";
                self.problem(device.span(), "the path does not end with a file name", help);
                return None;
            }
            Device::Link(path) => self.directory.join(path),
        };
        let link = std::path::absolute(&link).unwrap_or(link);
        if !self.device_links.insert(link.clone()) {
            self.problem(device.span(), "another LUN has this device path", "");
        } else if earlier + group.resource.len() >= RESOURCES_MAX {
            self.problem(
                device.span(),
                format!("a group has at most {RESOURCES_MAX} resources and devices"),
                "",
            );
        }
        Some(resource(lun, &link))
    }
}

/// Puts the devices first, and makes every other resource depend on them.
pub(super) fn prepend(
    mut devices: Vec<ResourceSettings>,
    mut others: Vec<ResourceSettings>,
) -> Vec<ResourceSettings> {
    for resource in &mut others {
        let shifted = resource.after.iter().map(|index| index + devices.len());
        resource.after = (0..devices.len()).chain(shifted).collect();
    }
    devices.append(&mut others);
    devices
}

fn resource(lun: &LunSettings, link: &Path) -> ResourceSettings {
    let (link, variable) = (link.to_string_lossy(), format!("NBD_SOCKET_{}", lun.variable()));
    let words = |action| {
        ["/proc/self/exe", "device", action, &link, "--socket-variable", &variable]
            .map(str::to_owned)
            .to_vec()
    };
    ResourceSettings {
        stop: Some(words("stop")),
        monitor: Some(words("status")),
        ..ResourceSettings::new(format!("{DEVICE_PREFIX}{}", lun.name), Start::Process(words("run")))
    }
}

/// The command that fails the I/O left in flight when a device resource is killed. `None` for other
/// resources.
pub(in crate::node_daemon) fn abort(resource: &ResourceSettings) -> Option<Vec<String>> {
    let mut words = resource.stop.clone().filter(|_| resource.is_device())?;
    *words.get_mut(2)? = "abort".into();
    Some(words)
}

#[cfg(test)]
mod tests {
    use lunkeep_common::config::ConfigError;

    use super::*;
    use crate::node_daemon::settings::{ClusterSettings, parse};

    fn with(devices: [&str; 2]) -> Result<ClusterSettings, ConfigError> {
        let [first, second] = devices;
        let text = format!(
            r#"cluster = "c"
            node = [{{ name = "a", addresses = ["10.0.0.1:7410"] }}]
            [[group]]
            name = "db"
            resource = [{{ name = "x", run = "x" }}, {{ name = "y", run = "y", after = ["x"] }}]
            [[group.lun]]
            name = "data"
            url = "iscsi://10.0.0.9/iqn.2026-11.org.example:t/0"
            device = {first}
            [[group.lun]]
            url = "iscsi://10.0.0.9/iqn.2026-11.org.example:t/1"
            device = {second}"#
        );
        parse("/etc/lunkeep/x", &text)
    }

    #[test]
    fn configured_resources_implicitly_depend_on_block_devices() {
        let cluster = with(["true", "\"links/log\""]).unwrap();
        let resources = &cluster.groups[0].resources;
        let order: Vec<_> =
            resources.iter().map(|resource| (resource.name.as_str(), &resource.after[..])).collect();
        assert_eq!(order, [("device:data", &[][..]), ("device:1", &[]), ("x", &[0, 1]), ("y", &[0, 1, 2])]);
        let links: Vec<_> = resources.iter().filter_map(|resource| resource.stop.as_ref()?.get(3)).collect();
        assert_eq!(links, ["/dev/lunkeep/db/data", "/etc/lunkeep/links/log"]);
        let aborts: Vec<_> = resources.iter().filter_map(abort).map(|words| words[1..4].join(" ")).collect();
        assert_eq!(aborts, ["device abort /dev/lunkeep/db/data", "device abort /etc/lunkeep/links/log"]);
        assert_eq!(with(["false", "false"]).unwrap().groups[0].resources.len(), 2);
    }

    #[test]
    fn bad_devices_are_rejected() {
        for (second, message) in [
            ("\"/dev/lunkeep/db/data\"", "another LUN has this device path"),
            ("\"\"", "does not end with a file name"),
            ("\"/dev/\"", "does not end with a file name"),
            ("1", "true, false, or the path"),
        ] {
            let error = with(["true", second]).unwrap_err().to_string();
            assert!(error.contains(message), "{second}: {error}");
        }
    }
}
