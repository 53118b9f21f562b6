//! The properties of a logical unit that the operator chooses, and can change while it is served.

use lunkeep_common::scsi::Asc;

use super::config::{DeviceType, Identity, InvalidShape, LogicalUnitConfig, MediumShape};
use super::identity::ChosenIdentity;
use super::state::MediumState;
use super::unit::LogicalUnit;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Properties {
    /// Fixed once the LUN is served.
    pub device_type: DeviceType,
    pub identity: ChosenIdentity,
    pub serial: String,
    pub removable: bool,
    /// The write cache is off, whatever an initiator selects or has saved.
    pub write_through: bool,
    /// The drive starts without a medium, and its image is only a placeholder.
    pub starts_empty: bool,
}

impl Properties {
    /// The properties that `config` implies, without the operator's overrides.
    pub fn of(config: &LogicalUnitConfig) -> Self {
        Self {
            device_type: DeviceType::Disk,
            identity: ChosenIdentity::default(),
            serial: config.identity.serial.clone(),
            removable: config.removable,
            write_through: false,
            starts_empty: false,
        }
    }
}

impl LogicalUnit {
    /// Makes a new logical unit a device of this type.
    ///
    /// # Errors
    /// Fails if the medium is smaller than one block of that type.
    #[doc(hidden)]
    pub fn with_type(mut self, device_type: DeviceType) -> Result<Self, InvalidShape> {
        self.config.medium = device_type.medium(self.config.medium).checked()?;
        self.state.device_type = device_type;
        Ok(self)
    }

    /// Leaves a new logical unit without a medium until the operator inserts one.
    #[doc(hidden)]
    pub const fn start_empty(&mut self) {
        self.state.medium = MediumState::Absent;
        self.state.can_load = false;
    }

    #[doc(hidden)]
    pub const fn device_type(&self) -> DeviceType {
        self.state.device_type
    }

    /// Turns the write cache off for good, if `is_forced`.
    #[doc(hidden)]
    #[must_use]
    pub const fn with_forced_write_through(mut self, is_forced: bool) -> Self {
        self.state.is_write_through_forced = is_forced;
        self.state.write_through |= is_forced;
        self
    }

    /// Overrides the `generated` INQUIRY identifiers with those in `properties`, and updates RMB and WCE.
    /// Tasks and reservations are not affected. If the write cache is turned off, the caller flushes the medium.
    pub fn set_properties(&mut self, generated: &Identity, properties: &Properties) {
        let mode = self.state.in_force(self.state.mode);
        self.state.write_through = properties.write_through || self.state.is_write_through_forced;
        if self.state.in_force(self.state.mode) != mode {
            self.establish_unit_attention(Asc::MODE_PARAMETERS_CHANGED, None);
        }
        let mut identity = Identity { serial: properties.serial.clone(), ..generated.clone() };
        properties.identity.apply(&mut identity);
        let designators = properties.identity.designators(&identity);
        let old = (&self.config.identity, &self.designators, self.config.removable);
        if old == (&identity, &designators, properties.removable) {
            return;
        }
        (self.config.identity, self.designators) = (identity, designators);
        self.config.removable = properties.removable;
        if !properties.removable {
            self.state.preventing.clear();
            // Undo any STOP UNIT, because a non-removable LUN must always be ready.
            if self.state.medium == MediumState::Stopped {
                self.state.medium = MediumState::Ready;
            }
        }
        self.establish_unit_attention(Asc::INQUIRY_DATA_CHANGED, None);
    }

    /// Changes the physical block size and the provisioning that initiators see. A CD keeps its own.
    pub fn set_geometry(&mut self, physical_block: u32, thin: bool) {
        let old = self.config.medium;
        let Ok(new) = self.state.device_type.medium(MediumShape { physical_block, thin, ..old }).checked()
        else {
            return;
        };
        if std::mem::replace(&mut self.config.medium, new) != new {
            self.establish_unit_attention(Asc::INQUIRY_DATA_CHANGED, None);
        }
    }

    /// Records that the medium was reopened read-only or writable. Before passing `true`, the caller must
    /// flush the medium and make it refuse writes, because a read-only LUN ignores flushes.
    pub fn set_read_only(&mut self, read_only: bool) {
        if std::mem::replace(&mut self.config.medium.read_only, read_only) != read_only {
            // Report a mode parameter change, because the WP bit is in the mode parameter header.
            self.establish_unit_attention(Asc::MODE_PARAMETERS_CHANGED, None);
        }
    }
}
