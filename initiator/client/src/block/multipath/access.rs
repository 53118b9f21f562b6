//! The asymmetric access state of a path (ALUA).

use lunkeep_common::scsi::designator::{Association, Designator};
use lunkeep_common::scsi::target_port_groups::AccessState;
use lunkeep_common::scsi::vpd::{DEVICE_IDENTIFICATION, decode_designations};
use tracing::debug;

use super::super::Lun;
use super::admission::run;
use super::core::Access;
use crate::iscsi::commands::{ReportTargetPortGroups, VitalProductData};
use crate::iscsi::engine::Error;

/// The target port of a path.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OwnPort {
    /// RELATIVE TARGET PORT IDENTIFIER.
    pub(super) relative: Option<u16>,
    /// TARGET PORT GROUP.
    pub(super) group: Option<u16>,
}

/// Reads the path's target port from the Device Identification VPD page.
pub(super) async fn own_port(lun: &Lun) -> Result<OwnPort, Error> {
    let page = run(lun, &VitalProductData(DEVICE_IDENTIFICATION)).await?;
    let mut port = OwnPort::default();
    for name in decode_designations(&page) {
        match (name.association, name.designator) {
            (Association::TargetPort, Designator::RelativeTargetPort(number)) => port.relative = Some(number),
            (Association::TargetPort, Designator::TargetPortGroup(group)) => port.group = Some(group),
            _ => {}
        }
    }
    Ok(port)
}

/// Reads a path's access state. Without ALUA, every path counts as optimized. A target port that lacks the
/// LUN is unusable.
pub(super) async fn access(lun: &Lun) -> Access {
    let query = async {
        let port = own_port(lun).await?;
        Ok::<_, Error>((port, run(lun, &ReportTargetPortGroups).await?))
    };
    match query.await {
        Ok((OwnPort { group: Some(own), .. }, groups)) => groups
            .iter()
            .find(|group| group.group == own)
            .map_or(Access::Optimized, |group| classify(group.state)),
        Ok(_) => Access::Optimized,
        Err(Error::Command { error, .. }) if error.is_absence() => Access::Unusable,
        Err(error) => {
            debug!(%error, "cannot read the access state of a path");
            Access::Optimized
        }
    }
}

const fn classify(state: AccessState) -> Access {
    match state {
        AccessState::Optimized => Access::Optimized,
        // A transitioning path counts as usable, because its commands fail with NOT READY only briefly and
        // are retried.
        AccessState::NonOptimized | AccessState::LogicalBlockDependent | AccessState::Transitioning => {
            Access::NonOptimized
        }
        AccessState::Standby | AccessState::Unavailable | AccessState::Offline | AccessState::Other(_) => {
            Access::Unusable
        }
    }
}
