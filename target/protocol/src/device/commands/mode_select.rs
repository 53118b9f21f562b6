//! MODE SELECT (SPC-4 §6.10, §6.11): every page is checked before anything changes.

use bytes::Bytes;
use lunkeep_common::scsi::cdb::{Form, ModeSelect};
use lunkeep_common::scsi::mode::{ModeHeader, Page};
use lunkeep_common::scsi::{Asc, Sense, Status};

use super::super::config::{DeviceType, LogicalUnitConfig};
use super::super::media::MediaOp;
use super::super::parameters::{ModeParameters, SavedParameters};
use super::super::state::{Change, State};
use super::super::step::Completion;
use super::super::task_set::Continuation;
use super::mode_sense::{changeable, pages};
use super::{Next, Outcome, PendingDataOut, mmc};

/// A MODE SELECT that waits for its parameter list.
#[derive(Debug)]
pub(in super::super) struct PendingModeSelect {
    form: Form,
    save: bool,
    len: usize,
}

pub(super) fn mode_select(cdb: ModeSelect) -> Outcome {
    if !cdb.page_format && cdb.parameter_list_length != 0 {
        // Reject PF=0, which selects a vendor-specific parameter format.
        return Err(Sense::invalid_field_in_cdb(1, Some(4)));
    }
    let len = usize::from(cdb.parameter_list_length);
    let pending = PendingModeSelect { form: cdb.form, save: cdb.save_pages, len };
    let header = if cdb.form == Form::Six { 4 } else { 8 };
    match cdb.parameter_list_length {
        0 => Ok(Next::Done(Completion::good())),
        len if len < header => Err(Sense::illegal_request(Asc::PARAMETER_LIST_LENGTH_ERROR)),
        len => Ok(Next::DataOut { len: len.into(), of: PendingDataOut::ModeSelect(pending) }),
    }
}

impl PendingModeSelect {
    pub(super) fn received(self, config: &LogicalUnitConfig, state: &State, data: &[Bytes]) -> Outcome {
        let list = data.concat();
        let cut = || Sense::illegal_request(Asc::PARAMETER_LIST_LENGTH_ERROR);
        // The initiator sent less than the CDB specifies, so pages are missing.
        if list.len() != self.len {
            return Err(cut());
        }
        check_descriptor_len(self.form, &list)?;
        let (header, rest) = ModeHeader::decode(self.form, &list).ok_or_else(cut)?;
        let header_len = if self.form == Form::Six { 4 } else { 8 };
        if let Some(descriptor) = header.block_descriptor {
            let medium = &config.medium;
            // The capacity cannot be changed. Zero and all ones mean "unchanged" (SBC-3 §6.4.2).
            let same = [0, medium.blocks(), if descriptor.long { u64::MAX } else { u32::MAX.into() }];
            if !same.contains(&descriptor.blocks) {
                return Err(Sense::invalid_field_in_parameter_list(header_len, None));
            }
            if descriptor.block_len != medium.logical_block {
                let at = if descriptor.long { 12 } else { 5 };
                return Err(Sense::invalid_field_in_parameter_list(header_len + at, None));
            }
        }
        let values = read_pages(state, list.len() - rest.len(), rest)?;
        if state.saving {
            return Ok(Next::Done(Completion::without_data(Status::Busy)));
        }
        let change = Change::Mode { values, saved: self.save };
        if !self.save {
            return Ok(Next::Change(change));
        }
        let saved = SavedParameters { mode: values, ..state.saved.clone() };
        Ok(Next::Media { op: MediaOp::Save(Box::new(saved)), then: Continuation::Saved(change) })
    }
}

/// Checks that there is at most one block descriptor: 8 bytes, or 16 with LONGLBA (SPC-4 §7.5.6, SBC-3
/// §6.4.2).
fn check_descriptor_len(form: Form, list: &[u8]) -> Result<(), Sense> {
    let (at, one) = match (form, list.get(4)) {
        (Form::Six, _) => (3, 8),
        (_, Some(flags)) if flags & 1 != 0 => (6, 16),
        _ => (6, 8),
    };
    let field = if form == Form::Six { list.get(3..4) } else { list.get(6..8) };
    let len = field.unwrap_or_default().iter().fold(0, |len, &byte| len << 8 | u32::from(byte));
    if len == 0 || len == one { Ok(()) } else { Err(Sense::invalid_field_in_parameter_list(at, None)) }
}

/// Validates the pages and returns the new values. `at` is their offset in the parameter list.
fn read_pages(state: &State, mut at: usize, mut rest: &[u8]) -> Result<ModeParameters, Sense> {
    let wrong =
        |at: usize, bit| Sense::invalid_field_in_parameter_list(u16::try_from(at).unwrap_or(u16::MAX), bit);
    let mut values = state.mode;
    while let Some(&first) = rest.first() {
        if state.device_type == DeviceType::Cd
            && let Some(unchanged) = mmc::pages(state).into_iter().find(|page| rest.starts_with(page))
        {
            at += unchanged.len();
            rest = &rest[unchanged.len()..];
            continue;
        }
        let known = pages(&state.in_force(values));
        let subpage = if first & 0x40 == 0 { 0 } else { rest.get(1).copied().unwrap_or(0) };
        let page = known.iter().find(|page| page.code() == (first & 0x3f, subpage));
        let subpage_only = known.iter().any(|page| page.code().0 == first & 0x3f);
        let page = page.ok_or_else(|| if subpage_only { wrong(at + 1, None) } else { wrong(at, Some(5)) })?;
        let current = page.encode();
        let head = if first & 0x40 == 0 { 2 } else { 4 };
        if rest.len() < head {
            return Err(Sense::illegal_request(Asc::PARAMETER_LIST_LENGTH_ERROR));
        }
        if rest[1..head] != current[1..head] {
            return Err(wrong(at + if head == 2 { 1 } else { 2 }, None));
        }
        let Some(sent) = rest.get(..current.len()) else {
            return Err(Sense::illegal_request(Asc::PARAMETER_LIST_LENGTH_ERROR));
        };
        let changeable = changeable(state, page);
        for (byte, ((sent, current), mask)) in
            sent.iter().zip(&current).zip(&changeable).enumerate().skip(head)
        {
            let differs = (sent ^ current) & !mask;
            if differs != 0 {
                let (byte, bit) = page.pointer(byte, u8::try_from(differs.ilog2()).unwrap_or(7));
                return Err(wrong(at + byte, bit));
            }
        }
        // A page without changeable bits sets nothing, so an override is never saved as the initiator's choice.
        if changeable.iter().skip(head).any(|mask| *mask != 0) {
            apply(&mut values, page.with_values_of(sent));
        }
        at += current.len();
        rest = rest.get(current.len()..).unwrap_or_default();
    }
    Ok(values)
}

fn apply(values: &mut ModeParameters, page: Page) {
    match page {
        Page::Caching { write_cache } => values.write_cache = write_cache,
        Page::Control { descriptor_sense, task_aborted_status, software_write_protect } => {
            values.descriptor_sense = descriptor_sense;
            values.task_aborted_status = task_aborted_status;
            values.software_write_protect = software_write_protect;
        }
        Page::ReadWriteErrorRecovery | Page::ControlExtension { .. } | Page::InformationalExceptions => {}
    }
}
