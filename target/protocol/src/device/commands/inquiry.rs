//! INQUIRY: standard data and vital product data (SPC-4 §6.6, §7.8; SBC-3 §6.5).

use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::designator::{Association, Designation, Designator};
use lunkeep_common::scsi::inquiry::{Peripheral, StandardInquiry, version};
use lunkeep_common::scsi::mode::{ALL_PAGES, ALL_SUBPAGES};
use lunkeep_common::scsi::vpd::{
    self, BlockCharacteristics, BlockLimits, ExtendedInquiry, LogicalBlockProvisioning, ProvisioningType,
};

use super::super::config::{DeviceType, LogicalUnitConfig};
use super::super::nexus::ExportPort;
use super::{Context, Next, Outcome, data_in, port_groups, third_party_copy};

/// The version descriptor of MMC-3, with no revision claimed.
const MMC_3: u16 = 0x02a0;

/// Makes the body of a VPD page.
type Body = fn(&Context<'_>) -> Vec<u8>;

/// The VPD pages, in ascending order.
pub(super) const PAGES: &[(u8, Body)] = &[
    (vpd::SUPPORTED_PAGES, |context| pages(context).map(|(code, _)| *code).collect()),
    (vpd::UNIT_SERIAL_NUMBER, |context| context.config.identity.serial.clone().into_bytes()),
    (vpd::DEVICE_IDENTIFICATION, |context| vpd::encode_designations(&designations(context))),
    // The page is empty, because the logical unit has no management address to report.
    (vpd::MANAGEMENT_NETWORK_ADDRESSES, |_| Vec::new()),
    (vpd::EXTENDED_INQUIRY, |_| EXTENDED_INQUIRY.encode().to_vec()),
    // Every mode page and subpage is shared by all initiators.
    (vpd::MODE_PAGE_POLICY, |_| vec![ALL_PAGES, ALL_SUBPAGES, 0, 0]),
    (vpd::SCSI_PORTS, |context| context.ports.iter().flat_map(scsi_port).collect()),
    (vpd::THIRD_PARTY_COPY, |context| third_party_copy::page(&context.config.medium)),
    (vpd::BLOCK_LIMITS, |context| block_limits(context.config).encode().to_vec()),
    (vpd::BLOCK_DEVICE_CHARACTERISTICS, |_| BlockCharacteristics::NON_ROTATING.encode().to_vec()),
    (vpd::LOGICAL_BLOCK_PROVISIONING, |context| {
        provisioning(context.config.medium.thin, context.state.unmapped_reads_zero).encode().to_vec()
    }),
    (ClaimSupport::PAGE, |context| {
        context.claims.support(&context.config.medium).map(|support| support.encode()).unwrap_or_default()
    }),
];

/// The pages that this unit has.
fn pages(context: &Context<'_>) -> impl Iterator<Item = &'static (u8, Body)> {
    let has_claims = context.claims.support(&context.config.medium).is_some();
    let is_disk = context.state.device_type == DeviceType::Disk;
    PAGES.iter().filter(move |(code, _)| match *code {
        ClaimSupport::PAGE => is_disk && has_claims,
        // These pages describe third-party copies, or are defined by SBC.
        vpd::THIRD_PARTY_COPY.. => is_disk,
        _ => true,
    })
}

const fn peripheral(context: &Context<'_>) -> Peripheral {
    match context.state.device_type {
        DeviceType::Disk => Peripheral::BLOCK,
        DeviceType::Cd => Peripheral(0x05),
    }
}

/// The Extended INQUIRY Data page. It lists the task attributes that [`task_order`](super::super::task_order)
/// implements.
const EXTENDED_INQUIRY: ExtendedInquiry = ExtendedInquiry {
    simple: true,
    ordered: true,
    head_of_queue: true,
    volatile_cache: true,
    max_sense_len: 252,
};

pub(super) fn inquiry(
    context: &Context<'_>,
    vital_product_data: bool,
    page_code: u8,
    allocation_length: u16,
) -> Outcome {
    let data = if vital_product_data {
        let page = pages(context).find(|(code, _)| *code == page_code);
        let (_, body) = page.ok_or(Sense::invalid_field_in_cdb(2, None))?;
        vpd::encode_page(peripheral(context), page_code, &body(context))
    } else if page_code != 0 {
        // PAGE CODE has a meaning only with EVPD (SPC-4 §6.6.1).
        return Err(Sense::invalid_field_in_cdb(2, None));
    } else {
        standard(context).encode().to_vec()
    };
    Ok(Next::Done(data_in(data, allocation_length.into())))
}

fn standard(context: &Context<'_>) -> StandardInquiry {
    let identity = &context.config.identity;
    let is_disk = context.state.device_type == DeviceType::Disk;
    StandardInquiry {
        peripheral: peripheral(context),
        removable: context.config.removable,
        version: 6,
        command_queueing: true,
        multi_port: context.ports.len() > 1,
        third_party_copy: is_disk,
        protection: false,
        // With gateways, ALUA is implicit only. Without them it is also explicit: SET TARGET PORT GROUPS is
        // accepted if it requests the current state of the only port group.
        target_port_groups: if context.groups.is_empty() { 0b11 } else { 0b01 },
        vendor: identity.vendor.clone(),
        product: identity.product.clone(),
        revision: identity.revision.clone(),
        versions: vec![
            version::SAM_5,
            version::SPC_4,
            if is_disk { version::SBC_3 } else { MMC_3 },
            version::ISCSI,
        ],
    }
}

/// The designators of the logical unit, the receiving target port and the target device (SPC-4 §7.8.6.2).
fn designations(context: &Context<'_>) -> Vec<Designation> {
    use Association::{TargetDevice, TargetPort};
    let nexus = context.nexus;
    let ports = [
        (TargetPort, Designator::RelativeTargetPort(nexus.relative_target_port)),
        (TargetPort, Designator::TargetPortGroup(port_groups::own(context))),
        (TargetPort, Designator::ScsiName(nexus.target.to_string())),
        (TargetDevice, Designator::ScsiName(nexus.target.name.to_string())),
    ];
    let ports = ports.into_iter().map(|(association, designator)| Designation { association, designator });
    context.designators.iter().cloned().chain(ports).collect()
}

/// Builds a SCSI port descriptor (SPC-4 §7.8.14) with the target port's name and no initiator port.
fn scsi_port(port: &ExportPort) -> Vec<u8> {
    let name = Designation {
        association: Association::TargetPort,
        designator: Designator::ScsiName(port.target.to_string()),
    };
    let name = name.encode();
    let [high, low] = port.relative.to_be_bytes();
    let [len_high, len_low] = u16::try_from(name.len()).unwrap_or(u16::MAX).to_be_bytes();
    [[0, 0, high, low, 0, 0, 0, 0, 0, 0, len_high, len_low].as_slice(), &name].concat()
}

fn block_limits(config: &LogicalUnitConfig) -> BlockLimits {
    let medium = &config.medium;
    let if_thin = |value| if medium.thin { value } else { 0 };
    BlockLimits {
        write_same_non_zero: true,
        max_compare_and_write: config.commands.compare_and_write,
        optimal_granularity: u16::try_from(medium.blocks_per_physical()).unwrap_or(u16::MAX),
        max_transfer: config.commands.transfer / medium.logical_block,
        max_unmap_blocks: if_thin(config.commands.unmap_blocks),
        max_unmap_descriptors: if_thin(config.commands.unmap_descriptors),
        unmap_granularity: if_thin(medium.unmap_granularity()),
        unmap_alignment: medium.thin.then_some(0),
        max_write_same: (config.commands.write_same / medium.logical_block).into(),
        ..BlockLimits::default()
    }
}

fn provisioning(thin: bool, reads_zero: bool) -> LogicalBlockProvisioning {
    LogicalBlockProvisioning {
        threshold_exponent: 0,
        unmap: thin,
        write_same_16: thin,
        write_same_10: thin,
        reads_zero: thin && reads_zero,
        anchor: false,
        provisioning: if thin { ProvisioningType::Thin } else { ProvisioningType::NotReported },
    }
}
