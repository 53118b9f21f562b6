//! Detects that a served image was replaced by another image, which would lose the LUN's identity and
//! reservations.
//!
//! A LUN's state is named after the image's identifier, which `rbd migration` changes. So the owner writes
//! the location of the state into the image's metadata, which a migration carries over. Clones and copies
//! inherit the metadata too, but must get a new identity. Once the original image is gone, a migration is
//! indistinguishable from a copy, so the administrator has to decide.

use super::config::LunConfig;
use super::error::{GatewayError, Result};
use super::link::StateObject;
use super::numbers;
use crate::ceph::{Client, Image, ImageName, Presence};

/// The image metadata key that holds the location of the LUN state, as `rbd:POOL/[NAMESPACE/]IMAGE-ID`.
const KEY: &str = "lunkeep.lun";

fn location(config: &LunConfig, image: &Image) -> ImageName {
    ImageName { image: image.id(), ..config.image.clone() }
}

/// Reads the location of the LUN state from `image`'s metadata. A clone, copy or migration destination
/// inherits this value from its source image.
pub(super) fn recorded(image: &Image) -> Result<Option<ImageName>> {
    Ok(image.metadata(KEY)?.and_then(|text| text.parse().ok()))
}

pub(super) fn is_recorded(config: &LunConfig, image: &Image) -> Result<bool> {
    Ok(image.metadata(KEY)? == Some(location(config, image).to_string()))
}

/// Writes the location of the LUN state into `image`'s metadata. librbd acquires the exclusive lock to do so,
/// unless this client already holds it.
pub(super) fn record(config: &LunConfig, image: &Image) -> Result<()> {
    Ok(image.set_metadata(KEY, &location(config, image).to_string())?)
}

/// Checks that the image may be served, and opens it read-only. A missing image is created only after all
/// checks pass. Also returns whether the image was created.
pub(super) fn open(client: &Client, config: &LunConfig, block_len: u32) -> Result<(Image, bool)> {
    let open = || client.open_image(&config.image.image, block_len, true);
    let image = match open() {
        Err(error) if error.is_not_found() && (config.create.is_some() || config.golden.is_some()) => {
            if config.golden.is_none() && config.create < Some(block_len.into()) {
                return Err(GatewayError::Refused("its size must be at least one block".into()));
            }
            numbers::check_name(client, config, None)?;
            numbers::check(client, config, None)?;
            numbers::check_history(config, None)?;
            if config.existing_only {
                return Err(GatewayError::New);
            }
            let created = match &config.golden {
                Some(golden) => client.clone_image(golden, &config.image.image)?,
                None => client.create_image(&config.image.image, config.create.unwrap_or(0))?,
            };
            return Ok((open()?, created));
        }
        image => image?,
    };
    let object = StateObject::of(client.clone(), &image.id());
    numbers::check_name(client, config, Some(&image.id()))?;
    numbers::check(client, config, Some(&object))?;
    let state = object.read()?;
    if state.is_none() {
        check(config, &image)?;
    }
    numbers::check_history(config, state.as_ref())?;
    if state.is_none() && config.existing_only {
        return Err(GatewayError::New);
    }
    Ok((image, false))
}

/// Checks that `image`, which has no LUN state yet, may be served as a new disk. Fails if it may have been
/// migrated from another LUN's image.
fn check(config: &LunConfig, image: &Image) -> Result<()> {
    let own = location(config, image);
    let Some(origin) = recorded(image)?.filter(|origin| *origin != own) else { return Ok(()) };
    let doubt = match has_orphaned_state(config, &origin) {
        Ok(false) => return Ok(()),
        Ok(true) => "which is no longer listed".into(),
        Err(error) => format!("which cannot be examined ({error})"),
    };
    let name = config.image.to_string();
    Err(GatewayError::Refused(format!(
        "{name} was migrated or copied from a LUN's image with identifier {}, {doubt}. To keep that LUN's identity and \
         reservations, commit the migration and run `lunkeep-target image state adopt {name}`. To serve a new disk \
         without them, run `rbd image-meta remove {} {KEY}`",
        origin.image,
        name.trim_start_matches(ImageName::PREFIX),
    )))
}

/// Whether the image `origin` was migrated or removed but its LUN state object still exists.
fn has_orphaned_state(config: &LunConfig, origin: &ImageName) -> Result<bool> {
    let client = Client::connect(&config.client, origin)?;
    Ok(match client.presence(&origin.image)? {
        Presence::Listed | Presence::InTrash => false,
        Presence::Migrated | Presence::Removed => StateObject::of(client, &origin.image).read()?.is_some(),
    })
}
