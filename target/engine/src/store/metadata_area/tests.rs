//! The metadata area under power cuts, failed writes and damage.

use std::path::Path;
use std::sync::Arc;

use super::*;

const NAA: Naa = Naa::from_random([7; 8]);

fn read(area: &MetadataArea, offset: u64, len: usize) -> Result<Vec<u8>, DiskError> {
    let mut buf = vec![0xee; len];
    area.read_at(&mut buf, offset).map(|()| buf)
}

/// A file whose unsynced sectors reach the disk in any combination.
#[derive(Default)]
struct Volatile {
    durable: Option<Vec<u8>>,
    pending: Vec<(usize, Vec<u8>)>,
    /// The contents that a power cut during each write could have left.
    cuts: Vec<Vec<u8>>,
    fails_sync: bool,
}

impl Volatile {
    fn with(&self, kept: impl Fn(usize) -> bool) -> Option<Vec<u8>> {
        let mut bytes = self.durable.clone()?;
        for (_, (offset, sector)) in self.pending.iter().enumerate().filter(|(index, _)| kept(*index)) {
            bytes[*offset..offset + sector.len()].copy_from_slice(sector);
        }
        Some(bytes)
    }

    fn sync(&mut self) {
        self.durable = self.with(|_| true);
        self.pending.clear();
    }
}

impl AreaFile for Arc<Mutex<Volatile>> {
    fn path(&self) -> &Path {
        Path::new("metadata.bin")
    }

    fn load(&mut self, _len: usize) -> io::Result<Option<Vec<u8>>> {
        let mut file = self.lock();
        file.sync();
        Ok(file.durable.clone())
    }

    fn create(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.lock().durable = Some(bytes.to_vec());
        Ok(())
    }

    fn write(&mut self, parts: &[(usize, &[u8])], sync: bool) -> io::Result<()> {
        let mut file = self.lock();
        for (offset, bytes) in parts {
            file.pending.extend((*offset..).step_by(512).zip(bytes.chunks(512).map(<[u8]>::to_vec)));
        }
        let count = file.pending.len();
        let cuts = [
            file.with(|_| false),
            file.with(|at| at % 2 == 0),
            file.with(|at| at < count / 2),
            file.with(|_| true),
        ];
        file.cuts.extend(cuts.into_iter().flatten());
        match (sync, file.fails_sync) {
            (true, true) => return Err(io::Error::other("injected")),
            (true, false) => file.sync(),
            (false, _) => {}
        }
        Ok(())
    }

    fn is_missing(&self) -> bool {
        self.lock().durable.is_none()
    }
}

fn over(bytes: Option<Vec<u8>>) -> (MetadataArea, Arc<Mutex<Volatile>>) {
    let file = Arc::new(Mutex::new(Volatile { durable: bytes, ..Volatile::default() }));
    (MetadataArea::on(Box::new(file.clone()), NAA), file)
}

#[test]
fn write_is_atomic_across_power_cut() {
    const SPAN: usize = 3 * PAGE;
    let (mut area, mut file) = over(None);
    for value in 1..=6 {
        area.write(&[value; SPAN], 512).unwrap();
        let cuts = std::mem::take(&mut file.lock().cuts);
        for cut in &cuts {
            let found = read(&over(Some(cut.clone())).0, 512, SPAN).unwrap();
            assert!(found == [value; SPAN] || found == [value - 1; SPAN], "write {value} is torn");
        }
        let durable = file.lock().durable.clone();
        assert!(read(&over(durable).0, 512, SPAN).unwrap() == [value; SPAN], "write {value} is not durable");
        if value % 3 == 0 {
            // Continue from a file whose mirror write was torn.
            (area, file) = over(Some(cuts[cuts.len() - 3].clone()));
        }
    }
}

#[test]
fn read_never_returns_data_of_failed_write() {
    let (area, file) = over(None);
    area.write(&[1; 512], 0).unwrap();
    file.lock().fails_sync = true;
    area.write(&[2; 512], 0).unwrap_err();
    let after_restart = || read(&over(file.lock().with(|_| true)).0, 0, 512).unwrap();
    assert_eq!(after_restart(), [2; 512], "control: the failed write is in the file");
    read(&area, 0, 512).unwrap_err();
    assert!(!area.read_cached_at(&mut [0; 512], 0).unwrap());
    file.lock().fails_sync = false;
    assert_eq!(read(&area, 0, 512).unwrap(), [1; 512]);
    assert_eq!(after_restart(), [1; 512]);
}

#[test]
fn area_is_readable_if_only_one_copy_is_damaged() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("metadata.bin");
    let open = |naa| MetadataArea::in_file(FollowedFiles::FIXED, path.clone(), naa);
    let area = open(NAA);
    assert_eq!(read(&area, 0, 512).unwrap(), [0; 512]);
    assert!(!path.exists(), "a read creates no file");
    area.write(&[1; 512], 0).unwrap();
    area.write(&[2; 512], 0).unwrap();
    let good = std::fs::read(&path).unwrap();
    let flipped = |offsets: &[usize]| {
        let mut bytes = good.clone();
        offsets.iter().for_each(|&offset| bytes[offset] ^= 1);
        std::fs::write(&path, bytes).unwrap();
        read(&open(NAA), 0, 512)
    };
    for offset in [0, 11, 19, 27, 31, 35, PAGE, COPY_LEN - 1] {
        assert_eq!(flipped(&[offset]).unwrap(), [2; 512]);
        assert_eq!(flipped(&[COPY_LEN + offset]).unwrap(), [2; 512]);
        assert!(matches!(flipped(&[offset, COPY_LEN + offset]), Err(DiskError::Corrupt(_))), "byte {offset}");
    }
    std::fs::write(&path, "").unwrap();
    assert!(read(&open(NAA), 0, 512).unwrap_err().to_string().contains("too short"));
    open(NAA).write(&[3; 512], 0).unwrap_err();

    std::fs::write(&path, &good).unwrap();
    let other = read(&open(Naa::from_random([8; 8])), 0, 512).unwrap_err();
    assert!(other.to_string().contains(&format!("belongs to LUN {NAA}")), "{other}");

    let mut newer = good.clone();
    newer[11] = 2;
    let checksum = crc32c(&newer[..32]);
    newer[32..36].copy_from_slice(&checksum.to_be_bytes());
    std::fs::write(&path, newer).unwrap();
    assert!(read(&open(NAA), 0, 512).unwrap_err().to_string().contains("format version 2"));
}

#[test]
fn deleted_file_is_recreated() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("metadata.bin");
    let area = MetadataArea::in_file(FollowedFiles::FIXED, path.clone(), NAA);
    area.write(&[1; 512], 0).unwrap();
    std::fs::remove_file(&path).unwrap();
    area.write(&[2; 512], 8192).unwrap();
    let again = MetadataArea::in_file(FollowedFiles::FIXED, path, NAA);
    assert_eq!(
        (read(&again, 0, 512).unwrap(), read(&again, 8192, 512).unwrap()),
        (vec![1; 512], vec![2; 512])
    );
}
