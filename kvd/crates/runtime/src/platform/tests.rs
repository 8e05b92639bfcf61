//! Contract tests for the platform interface, which run against each implementation.

macro_rules! contract_tests {
    ($implementation:ident) => {
        mod $implementation {
            use crate::platform::$implementation::*;
            use rustix::process::getpriority_process;
            use std::fs::File;
            use std::os::unix::fs::{FileExt, MetadataExt};

            const PAGE: usize = 4096;

            fn file_with(bytes: &[u8]) -> File {
                let file = tempfile::tempfile().unwrap();
                file.write_all_at(bytes, 0).unwrap();
                file
            }

            fn contents(file: &File) -> Vec<u8> {
                let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
                file.read_exact_at(&mut bytes, 0).unwrap();
                bytes
            }

            #[test]
            fn the_name_identifies_the_implementation() {
                assert_eq!(NAME, stringify!($implementation));
            }

            #[test]
            fn cache_hints_keep_unsynced_writes() {
                let file = file_with(&[7; 3 * PAGE]);
                disable_readahead(&file);
                evict_cached(&file).unwrap();
                for (offset, length) in [(0, 0), (1, PAGE as u64), (1 << 40, 1)] {
                    prefetch(&file, offset, length);
                }
                assert_eq!(contents(&file), [7; 3 * PAGE]);
            }

            #[test]
            fn a_cached_read_is_complete_or_declined() {
                let (file, mut out) = (file_with(b"0123456789"), [0; 4]);
                assert!(!read_cached(&file, 2, &mut out) || &out == b"2345");
                assert!(!read_cached(&file, 8, &mut out), "a short read counts as declined");
            }

            #[test]
            fn a_direct_write_leaves_the_file_usable_for_buffered_writes() {
                for length in [PAGE, 200 * PAGE, PAGE + 1] {
                    let file = file_with(b"old");
                    if write_zeros_direct(&file, length as u64).is_ok() {
                        assert_eq!(contents(&file), vec![0; length]);
                    }
                    file.write_all_at(b"unaligned", 1).unwrap();
                    assert_eq!(&contents(&file)[1..10], b"unaligned");
                }
            }

            #[test]
            fn allocation_reserves_space_or_changes_nothing() {
                let (file, mut expected) = (file_with(b"data"), b"data".to_vec());
                if allocate(&file, 4, 1 << 20).unwrap() {
                    update_free_space(&file);
                    assert!(file.metadata().unwrap().blocks() * 512 >= 1 << 20);
                    expected.resize(4 + (1 << 20), 0);
                }
                assert!(contents(&file) == expected);
            }

            #[test]
            fn scheduling_changes_do_not_affect_other_threads() {
                let before = getpriority_process(None);
                let background = std::thread::spawn(|| {
                    set_thread_niceness(19);
                    let niceness = getpriority_process(None);
                    for is_batch in [true, false] {
                        set_batch_scheduling(is_batch);
                        assert_eq!(getpriority_process(None), niceness);
                    }
                });
                background.join().unwrap();
                assert_eq!(getpriority_process(None), before);
            }

            #[test]
            fn statistics_are_plausible_or_absent() {
                assert!(host_uptime().is_none_or(|uptime| !uptime.is_zero()));
                assert!(busy_time().is_some());
                assert!(resident_bytes().is_none_or(|bytes| (1 << 16..1 << 34).contains(&bytes)));
                assert!(open_files().is_none_or(|files| files >= 3));
                assert_ne!(memory_limit_bytes(), Some(0));
            }

            #[test]
            fn sending_to_an_unbound_abstract_socket_fails() {
                let name = format!("kvd-test-{:016x}", crate::clock::random_u64());
                assert!(send_to_abstract_socket(name.as_bytes(), b"READY=1").is_err());
            }
        }
    };
}

#[cfg(target_os = "linux")]
contract_tests!(linux);
contract_tests!(portable);

#[test]
fn cpu_time_advances() {
    let before = super::cpu_time();
    assert!((0..10_000_000).any(|_| super::cpu_time() > before));
}
