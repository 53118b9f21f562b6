//! Loads the durable state of logical units that are about to be served.
//!
//! A state directory can hang, so this runs on its own thread and holds no lock.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use super::error::StartError;
use super::target::LunConfig;
use crate::backend::pool::Pool;
use crate::device::reservation::Record;
use crate::device::{LogicalUnit, Properties};
use crate::image::Disk;
use crate::image::Storage;
use crate::lun::claims;
use crate::lun::config::UnitConfig;
use crate::lun::record_keeper::RecordKeeper;

use crate::device::attachment::Attachments;
use crate::store::LunStateError;
use crate::telemetry::events::Events;

/// A logical unit and the targets that export it.
pub(super) struct Export {
    pub(super) unit: Arc<UnitConfig>,
    properties: Properties,
    /// The target and LUN to name in errors.
    pub(super) first: (IscsiName, u16),
    /// The unit's first LUN number in each target that exports it.
    pub(super) places: BTreeMap<IscsiName, u16>,
}

/// The distinct logical units of these targets, in configuration order.
pub(super) fn exports<'a>(
    targets: impl IntoIterator<Item = (&'a IscsiName, &'a [LunConfig])>,
) -> Result<Vec<Export>, StartError> {
    let mut found: Vec<Export> = Vec::new();
    let mut index: HashMap<*const UnitConfig, usize> = HashMap::new();
    for (name, luns) in targets {
        let mut numbers = BTreeSet::new();
        for lun in luns {
            let (name, number) = (name.clone(), lun.number);
            if !numbers.insert(number) {
                return Err(StartError::DuplicateLun { name, number });
            }
            let at = *index.entry(Arc::as_ptr(&lun.unit)).or_insert_with(|| {
                let first = (name.clone(), number);
                found.push(Export {
                    unit: lun.unit.clone(),
                    properties: lun.properties.clone().unwrap_or_else(|| Properties::of(&lun.unit.device)),
                    first,
                    places: BTreeMap::new(),
                });
                found.len() - 1
            });
            found[at].places.entry(name).or_insert(number);
        }
    }
    Ok(found)
}

/// The units whose state is to be loaded.
pub(crate) struct LoadPlan {
    pub(super) exports: Vec<Export>,
    pub(super) unit_removals: u64,
    pub(super) events: Arc<Events>,
}

/// The state that a [`LoadPlan`] loaded.
pub(crate) struct Stored {
    pub(super) units: Vec<StoredUnit>,
    pub(super) unit_removals: u64,
}

pub(super) struct StoredUnit {
    pub(super) export: Export,
    pub(super) device: LogicalUnit,
    pub(super) metadata: Option<Arc<dyn Disk>>,
    pub(super) keeper: RecordKeeper,

    pub(super) record: Record,
}

impl LoadPlan {
    pub(crate) async fn load(self) -> Result<Stored, StartError> {
        let Self { exports, unit_removals, events } = self;
        let Some((name, number)) = exports.first().map(|export| export.first.clone()) else {
            return Ok(Stored { units: Vec::new(), unit_removals });
        };
        let load = move || exports.into_iter().map(|export| load_unit(export, &events)).collect();
        let units = Pool::for_state(Storage::default()).call(load).await.unwrap_or_else(|| {
            let source = LunStateError::NotOwner("internal error (panic) while loading its state".into());
            Err(StartError::Reservations { name, number, source })
        })?;
        Ok(Stored { units, unit_removals })
    }
}

fn load_unit(export: Export, events: &Arc<Events>) -> Result<StoredUnit, StartError> {
    let (name, number) = export.first.clone();
    let UnitConfig { device, reservations, parameters, .. } = &*export.unit;
    let mut device = device.clone();
    match parameters.load() {
        Ok(Some(saved)) => device.saved = Some(saved),
        Ok(None) => {}
        Err(source) => return Err(StartError::Parameters { name, number, source }),
    }
    let mut device = match LogicalUnit::new(device).and_then(|it| it.with_type(export.properties.device_type))
    {
        Ok(device) => device,
        Err(source) => return Err(StartError::Shape { name, number, source }),
    };
    device.set_properties(&export.unit.device.identity, &export.properties);
    if export.properties.starts_empty {
        device.start_empty();
    }
    // Opening the disk has normally recovered the record already, and has put off any error until now.
    match reservations.store.attachments().map(|store| store.recover(export.unit.write_cache().as_ref())) {
        Some(Ok(record)) => *device.attachments_mut() = Attachments::from_record(&record),
        Some(Err(error)) => return Err(StartError::Reservations { name, number, source: error.into() }),
        None => {}
    }
    let places: Vec<_> = export.places.iter().map(|(name, number)| format!("{name} LUN {number}")).collect();
    let place = places.join(", ");
    let metadata = claims::load(&mut device, reservations.store.claims(), &place);
    let keeper = RecordKeeper::new(reservations.clone(), place, events.clone(), export.unit.disk.storage());

    match keeper.load() {
        Ok(record) => Ok(StoredUnit { export, device, metadata, keeper, record }),
        Err(source) => Err(StartError::Reservations { name, number, source }),
    }
}
