//! Groups small images, so that they are written in parallel and share the waits for syncs.

use super::directory::{Directory, Link};
use super::error::BackupError;
use super::manifest::{Image, Manifest};
use crate::volume::host::disk_usage;

/// The most bytes in the files of a batch. Larger images go one by one, which spares a hard disk the seeks.
const BYTES_MAX: u64 = 256 << 20;
/// The most files in the chains of a batch, which are all open at once.
const FILES_MAX: u64 = 64;

/// Splits `items`, each of which stands for an image of `backup`, and keeps their order.
pub(super) fn batches<'a, T>(
    directory: &Directory,
    backup: &Manifest,
    items: impl IntoIterator<Item = T>,
    image_of: impl Fn(&T) -> Image<'a>,
) -> Result<Vec<Vec<T>>, BackupError> {
    let (mut batches, mut total) = (Vec::<Vec<T>>::new(), 0);
    for item in items {
        let image = image_of(&item);
        let golden = image.golden().map(|id| directory.golden_path(id));
        let chain = directory.chain(backup, image)?;
        // The golden image and its parents are opened, but not copied.
        let copied = chain.iter().take_while(|link| Some(&link.path) != golden.as_ref());
        let bytes: u64 = copied.map(|Link { path, .. }| disk_usage(path).unwrap_or(0)).sum();
        let weight = bytes.max(chain.len() as u64 * (BYTES_MAX / FILES_MAX));
        total += weight;
        match batches.last_mut() {
            Some(last) if total <= BYTES_MAX => last.push(item),
            _ => {
                total = weight;
                batches.push(vec![item]);
            }
        }
    }
    Ok(batches)
}
