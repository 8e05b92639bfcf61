//! The private network that other tests use to cut links and drop packets.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;
use tests::net::{host, within};

/// Sends `count` UDP packets from one node's address to another's, and returns how many arrive.
fn arrive(from: usize, to: usize, count: usize) -> usize {
    let sender = UdpSocket::bind((host(from), 0)).expect("failed to bind the sender");
    let receiver = UdpSocket::bind((host(to), 0)).expect("failed to bind the receiver");
    let address = receiver.local_addr().expect("the receiver is bound");
    receiver.set_read_timeout(Some(Duration::from_millis(50))).expect("failed to set the read timeout");
    // Loopback delivers a packet before the send returns, so one that has not arrived by then was
    // dropped.
    (0..count)
        .filter(|_| {
            sender.send_to(b"x", address).expect("failed to send the packet");
            receiver.recv(&mut [0]).is_ok()
        })
        .count()
}

#[test(needs(NETWORK))]
fn what_is_cut_is_cut_that_way_alone_and_heals() {
    within(|net| {
        assert_eq!(arrive(0, 1, 5), 5);
        net.cut_one_way(0, 1);
        assert_eq!([arrive(0, 1, 5), arrive(1, 0, 5), arrive(0, 2, 5)], [0, 5, 5]);
        net.cut(1, 2);
        assert_eq!([arrive(0, 1, 5), arrive(1, 2, 5), arrive(2, 1, 5)], [0, 0, 0]);
        net.heal();
        assert_eq!([arrive(0, 1, 5), arrive(1, 2, 5), arrive(2, 1, 5)], [5, 5, 5]);
        net.split(&[0, 1], &[2]);
        assert_eq!([arrive(0, 1, 5), arrive(0, 2, 5), arrive(2, 1, 5)], [5, 0, 0]);
    });
}

#[test(needs(NETWORK))]
fn about_as_many_packets_are_lost_as_is_said() {
    within(|net| {
        net.lossy(20);
        let lost = 400 - arrive(0, 1, 400);
        assert!((40..=120).contains(&lost), "{lost} of 400 were lost"); // 5 standard deviations
    });
}

#[test(needs(NETWORK))]
fn nothing_outside_is_changed() {
    let networks = || fs::read_link("/proc/thread-self/ns/net").expect("failed to read the network namespace");
    let before = networks();
    let mut inside = None;
    within(|net| {
        net.cut(0, 1);
        inside = Some(networks());
    });
    assert_eq!(networks(), before);
    assert_ne!(inside, Some(before));
}
