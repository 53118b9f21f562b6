//! MODE SENSE (SPC-4 §6.13, §6.14).

use lunkeep_common::limits::SENSE_LEN_MAX;
use lunkeep_common::scsi::Sense;
use lunkeep_common::scsi::cdb::{Form, ModeSense};
use lunkeep_common::scsi::mode::{ALL_PAGES, ALL_SUBPAGES, BlockDescriptor, ModeHeader, Page};

use super::super::config::{DeviceType, LogicalUnitConfig};
use super::super::parameters::ModeParameters;
use super::super::state::State;
use super::{Next, Outcome, data_in, mmc};

/// PS: the page can be saved.
const SAVEABLE: u8 = 0x80;

pub(super) fn mode_sense(
    config: &LogicalUnitConfig,
    state: &State,
    is_read_only: bool,
    cdb: ModeSense,
) -> Outcome {
    let values = state.in_force(match cdb.page_control {
        0b10 => state.default_mode,
        0b11 => state.saved.mode,
        _ => state.mode,
    });
    let encode = |page: &Page| {
        let mut bytes = if cdb.page_control == 0b01 { changeable(state, page) } else { page.encode() };
        if let Some(first) = bytes.first_mut().filter(|_| page.is_changeable()) {
            *first |= SAVEABLE;
        }
        bytes
    };
    let mut pages = Vec::from_iter(pages(&values).iter().filter(|page| is_selected(&cdb, page)).map(encode));
    let is_cd = state.device_type == DeviceType::Cd;
    if is_cd && matches!(cdb.subpage, 0 | ALL_SUBPAGES) {
        for mut page in mmc::pages(state).into_iter().filter(|page| [page[0], ALL_PAGES].contains(&cdb.page))
        {
            if cdb.page_control == 0b01 {
                page[2..].fill(0);
            }
            pages.push(page);
        }
        pages.sort_by_key(|page| page[0] & ALL_PAGES);
    }
    if pages.is_empty() {
        return Err(unknown_page(&values, &cdb));
    }
    let medium = &config.medium;
    // Use the long descriptor exactly when LLBAA is set, because hosts that set it expect that form.
    let long = cdb.form == Form::Ten && cdb.long_lba_accepted;
    let descriptor = BlockDescriptor { blocks: medium.blocks(), block_len: medium.logical_block, long };
    let header = ModeHeader {
        write_protected: is_read_only || medium.read_only || state.mode.software_write_protect,
        dpo_fua: true,
        // MMC has no block descriptors.
        block_descriptor: (!cdb.disable_block_descriptors && !is_cd).then_some(descriptor),
    };
    Ok(Next::Done(data_in(header.encode(cdb.form, &pages.concat()), cdb.allocation_length.into())))
}

/// The pages in ascending order.
pub(super) fn pages(values: &ModeParameters) -> [Page; 5] {
    [
        Page::ReadWriteErrorRecovery,
        Page::Caching { write_cache: values.write_cache },
        Page::Control {
            descriptor_sense: values.descriptor_sense,
            task_aborted_status: values.task_aborted_status,
            software_write_protect: values.software_write_protect,
        },
        Page::ControlExtension { max_sense_len: u8::try_from(SENSE_LEN_MAX).unwrap_or(u8::MAX) },
        Page::InformationalExceptions,
    ]
}

/// Encodes the page's header and the mask of the bits that MODE SELECT may change.
pub(super) fn changeable(state: &State, page: &Page) -> Vec<u8> {
    match page {
        Page::Caching { .. } if state.write_through => Page::Caching { write_cache: false }.encode(),
        _ => page.encode_changeable(),
    }
}

/// Whether the CDB selects this page (SPC-4 §6.13.1.1).
fn is_selected(cdb: &ModeSense, page: &Page) -> bool {
    let (code, subpage) = page.code();
    let code_matches = cdb.page == ALL_PAGES || cdb.page == code;
    match cdb.subpage {
        ALL_SUBPAGES => code_matches,
        0 => code_matches && subpage == 0,
        other => cdb.page == code && subpage == other,
    }
}

/// The sense data for an unsupported page. Its field pointer selects SUBPAGE CODE if the page code is valid,
/// otherwise PAGE CODE.
fn unknown_page(values: &ModeParameters, cdb: &ModeSense) -> Sense {
    let known = cdb.page == ALL_PAGES || pages(values).iter().any(|page| page.code().0 == cdb.page);
    if known { Sense::invalid_field_in_cdb(3, None) } else { Sense::invalid_field_in_cdb(2, Some(5)) }
}
