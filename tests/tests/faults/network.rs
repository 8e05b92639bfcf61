//! Tests the private network harness, which other tests use to cut links and drop packets.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;
use tests::net::{node_ip, with_private_network};

/// Sends `count` UDP packets from one node's address to another's, and returns how many arrive.
fn count_delivered_packets(from: usize, to: usize, count: usize) -> usize {
    let sender = UdpSocket::bind((node_ip(from), 0)).expect("failed to bind the sender");
    let receiver = UdpSocket::bind((node_ip(to), 0)).expect("failed to bind the receiver");
    let address = receiver.local_addr().expect("failed to get the receiver's address");
    receiver
        .set_read_timeout(Some(Duration::from_millis(50)))
        .expect("failed to set the read timeout");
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
fn cutting_a_link_affects_only_that_link_until_healed() {
    with_private_network(|net| {
        assert_eq!(count_delivered_packets(0, 1, 5), 5);
        net.cut_one_way(0, 1);
        assert_eq!(
            [
                count_delivered_packets(0, 1, 5),
                count_delivered_packets(1, 0, 5),
                count_delivered_packets(0, 2, 5)
            ],
            [0, 5, 5]
        );
        net.cut(1, 2);
        assert_eq!(
            [
                count_delivered_packets(0, 1, 5),
                count_delivered_packets(1, 2, 5),
                count_delivered_packets(2, 1, 5)
            ],
            [0, 0, 0]
        );
        net.heal();
        assert_eq!(
            [
                count_delivered_packets(0, 1, 5),
                count_delivered_packets(1, 2, 5),
                count_delivered_packets(2, 1, 5)
            ],
            [5, 5, 5]
        );
        net.split(&[0, 1], &[2]);
        assert_eq!(
            [
                count_delivered_packets(0, 1, 5),
                count_delivered_packets(0, 2, 5),
                count_delivered_packets(2, 1, 5)
            ],
            [5, 0, 0]
        );
    });
}

#[test(needs(NETWORK))]
fn packet_loss_matches_the_configured_rate() {
    with_private_network(|net| {
        net.set_packet_loss(20);
        let lost = 400 - count_delivered_packets(0, 1, 400);
        assert!((40..=120).contains(&lost), "{lost} of 400 were lost"); // 5 standard deviations
    });
}

#[test(needs(NETWORK))]
fn private_network_does_not_affect_the_calling_thread() {
    let networks =
        || fs::read_link("/proc/thread-self/ns/net").expect("failed to read the network namespace");
    let before = networks();
    let mut inside = None;
    with_private_network(|net| {
        net.cut(0, 1);
        inside = Some(networks());
    });
    assert_eq!(networks(), before);
    assert_ne!(inside, Some(before));
}
