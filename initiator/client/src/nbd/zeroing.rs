//! A view of a device on which TRIM always leaves zeroes.
//!
//! The loop driver writes zeroes by punching a hole (`do_req_filebacked` in Linux), and nbdfuse sends a hole
//! as NBD_CMD_TRIM. UNMAP is only a hint, so a file system on the loop device would find old data in blocks
//! that it has zeroed.

use std::sync::Arc;

use tokio::sync::broadcast;

use super::export::Export;
use crate::block::{Answer, BlockDevice, Event, Geometry, Io, Refreshed};

/// The export name that selects a variant of the server's first export on which TRIM always zeroes.
/// NBD_OPT_LIST omits this name.
pub(super) const NAME: &str = "lunkeep:trim-zeroes";

pub(super) fn view(export: &Export) -> Export {
    Export { name: NAME.into(), device: Arc::new(Zeroing(export.device.clone())), ..export.clone() }
}

struct Zeroing(Arc<dyn BlockDevice>);

impl BlockDevice for Zeroing {
    fn geometry(&self) -> Geometry {
        let geometry = self.0.geometry();
        // Offer discard only if unmapped blocks read as zero. Otherwise a discard would have to write zeros,
        // which allocates blocks.
        Geometry { unmap: geometry.unmap && geometry.unmapped_reads_zero, ..geometry }
    }

    fn refresh(&self) -> Refreshed {
        self.0.refresh()
    }

    fn submit(&self, io: Io) -> Answer {
        self.0.submit(match &io {
            // An NBD request has one range.
            Io::Unmap { ranges } if ranges.len() == 1 => Io::WriteZeroes {
                offset: ranges[0].start,
                len: ranges[0].end - ranges[0].start,
                may_unmap: true,
                force_unit_access: false,
            },
            _ => io,
        })
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.0.events()
    }
}
