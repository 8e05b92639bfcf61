//! The ways in which disks, file systems and people damage the files of a node.

use super::model::key_name;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use test_support::rng::Rng;

const PAGE_BYTES: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Injury {
    FlippedBit,
    Garbage,
    ZeroedSector,
    ZeroedPage,
    /// A page is overwritten with another page of the same file.
    MisdirectedWrite,
    /// A page has its earlier contents.
    LostWrite,
    Truncated,
    Extended,
    Emptied,
    Deleted,
    /// The file is replaced with an earlier copy.
    Restored,
    /// The file is replaced with another node's.
    Foreign,
    /// Every file in the store is deleted.
    Wiped,
}

use Injury::*;

/// The injuries that leave a file's name and length unchanged.
pub(super) const IN_PLACE: [Injury; 7] =
    [FlippedBit, FlippedBit, Garbage, ZeroedSector, ZeroedPage, MisdirectedWrite, LostWrite];
pub(super) const WHOLE_FILE: [Injury; 7] =
    [Truncated, Extended, Emptied, Deleted, Restored, Foreign, Wiped];

/// The data directory to damage, and those from which wrong contents can come.
pub(super) struct Directories<'a> {
    pub(super) victim: &'a Path,
    pub(super) earlier: &'a Path,
    pub(super) foreign: &'a Path,
}

/// Returns the paths, relative to `dir`, of the store's files that start with `prefix`.
pub(super) fn list_files(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let names = fs::read_dir(dir.join("store")).unwrap().map(|entry| entry.unwrap().file_name());
    let names = names.filter(|name| name.to_string_lossy().starts_with(prefix));
    let mut files = Vec::from_iter(names.map(|name| Path::new("store").join(name)));
    files.sort();
    files
}

/// Chooses a file, with the same chance for each kind of file that holds records.
pub(super) fn choose_file(dir: &Path, rng: &mut Rng) -> PathBuf {
    match rng.below(10) {
        0 => rng.pick(&["identity.toml", "identity.toml", "LOCK", "store/reserve"]).into(),
        _ => {
            let prefix = rng.pick(&["shard-", "run-", "log-"]);
            rng.pick(&list_files(dir, prefix))
        }
    }
}

/// Chooses the offsets to damage. Most bytes of a shard are in free pages, so a target is often found
/// by its text, and all of its copies are then damaged.
fn choose_offsets(bytes: &[u8], rng: &mut Rng) -> Vec<usize> {
    let key = key_name(rng.below(120));
    let names =
        ["fact:ballots", "fact:cluster", "run_files", "log_applied", "segments", "tombstones"];
    let needle = if rng.one_in(2) { key.as_str() } else { rng.pick(&names) };
    let distance = rng.below(60);
    let found =
        memchr::memmem::find_iter(bytes, needle).map(|at| (at + distance).saturating_sub(24));
    let mut found = Vec::from_iter(found.filter(|at| *at < bytes.len()));
    found.dedup_by_key(|at| *at / PAGE_BYTES);

    let used = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] != 0));
    let anywhere = rng.try_pick(&used).unwrap_or(0);
    match rng.below(8) {
        0 => vec![rng.below(320.min(bytes.len()))],
        1 => vec![(anywhere / PAGE_BYTES * PAGE_BYTES + rng.below(64)).min(bytes.len() - 1)],
        2 => vec![used.last().map_or(0, |last| last.saturating_sub(rng.below(200)))],
        3..6 if !found.is_empty() => found,
        _ => vec![anywhere],
    }
}

/// Returns the start of a file, which is all that the test's data uses of a log segment.
fn read_used_part(path: &Path) -> Vec<u8> {
    let Ok(file) = File::open(path) else { return Vec::new() };
    let mut bytes = vec![0; file.metadata().unwrap().len().min(8 << 20) as usize];
    let read = file.read_at(&mut bytes, 0).unwrap();
    bytes.truncate(read);
    bytes
}

impl Injury {
    /// Damages `file`, and describes what was done.
    pub(super) fn inflict(self, dirs: &Directories<'_>, file: &Path, rng: &mut Rng) -> String {
        let path = dirs.victim.join(file);
        let bytes = read_used_part(&path);
        let Some(handle) =
            File::options().write(true).open(&path).ok().filter(|_| !bytes.is_empty())
        else {
            return format!("{} has no contents to damage", file.display());
        };
        let mut offsets = choose_offsets(&bytes, rng);
        // Only a shard has obsolete copies. Elsewhere, several bits could fall into one record.
        if file.extension().is_none() {
            offsets = vec![rng.pick(&offsets)];
        }

        let replace_with = |dir: &Path| match fs::read(dir.join(file)) {
            Ok(contents) => fs::write(&path, contents).unwrap(),
            Err(_) => fs::remove_file(&path).unwrap(),
        };
        match self {
            Truncated => handle.set_len(offsets[0] as u64).unwrap(),
            Extended => {
                handle.write_all_at(&[0xa5; 700], handle.metadata().unwrap().len()).unwrap()
            }
            Emptied => handle.set_len(0).unwrap(),
            Deleted => fs::remove_file(&path).unwrap(),
            Restored => replace_with(dirs.earlier),
            Foreign => replace_with(dirs.foreign),
            Wiped => fs::remove_dir_all(dirs.victim.join("store")).unwrap(),
            _ => {
                let earlier = read_used_part(&dirs.earlier.join(file));
                for &at in &offsets {
                    let (start, mut new) = self.choose_contents(&bytes, &earlier, at, rng);
                    new.truncate(bytes.len() - start);
                    handle.write_all_at(&new, start as u64).unwrap();
                }
            }
        }
        format!("{self:?} in {} at {offsets:?}", file.display())
    }

    /// Returns the offset and the contents of the part that an in-place injury at `at` overwrites.
    fn choose_contents(
        self,
        bytes: &[u8],
        earlier: &[u8],
        at: usize,
        rng: &mut Rng,
    ) -> (usize, Vec<u8>) {
        let page = at / PAGE_BYTES;
        let read_page = |bytes: &[u8], page| {
            bytes.chunks(PAGE_BYTES).nth(page).unwrap_or(&[0; PAGE_BYTES]).to_vec()
        };
        match self {
            FlippedBit => (at, vec![bytes[at] ^ (1 << rng.below(8))]),
            Garbage => (at, Vec::from_iter((0..rng.between(2, 64)).map(|_| rng.next_u64() as u8))),
            ZeroedSector => (at / 512 * 512, vec![0; 512]),
            ZeroedPage => (page * PAGE_BYTES, vec![0; PAGE_BYTES]),
            MisdirectedWrite => {
                (page * PAGE_BYTES, read_page(bytes, page.saturating_sub(rng.between(1, 3))))
            }
            _ => (page * PAGE_BYTES, read_page(earlier, page)),
        }
    }
}
