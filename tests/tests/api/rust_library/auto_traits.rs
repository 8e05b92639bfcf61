//! Checks at compile time that the types and futures of the Rust crates can move between threads.
//! A private field or a local variable can break this without changing any signature.

use kvd_client::cluster::{self, Subscription};
use kvd_client::{Client, Keyspace, Listing, Lock, Watch, Write};
use proto::{bearer, dial, profile, tls};
use std::time::Duration;

fn require_shareable<T: Send + Sync + Unpin>() {}

fn require_send(_: impl Send) {}

#[test]
fn public_types_and_futures_are_thread_safe() {
    require_shareable::<(Client, kvd_client::ClientBuilder, Keyspace, Lock, Write)>();
    require_shareable::<(kvd_client::Entry, kvd_client::Error, kvd_client::WriteResult)>();
    require_shareable::<(kvd_client::ListOptions, kvd_client::WatchOptions, kvd_client::WatchEvent)>(
    );
    require_shareable::<(cluster::Config, cluster::CallError, cluster::Link, cluster::Ring)>();
    require_shareable::<(cluster::PageSizer, proto::client::Client, proto::window::ClockSample)>();
    require_shareable::<(bearer::TokenError, bearer::TokenSettings, dial::Dial, dial::DialError)>();
    require_shareable::<(profile::Profiles, tls::ClientTls, tls::Facts, tls::TlsError)>();
    let _ = |streams: (Listing, Watch, Subscription)| require_send(streams);
    let _ = |keyspace: Keyspace, lock: Lock, ttl: Duration| {
        require_send((Client::connect([""]), proto::client::Client::connect(&[], ttl)));
        require_send((keyspace.get(""), keyspace.head(""), keyspace.get_many([""])));
        require_send((keyspace.put("", ""), keyspace.delete(""), keyspace.incr("", 1)));
        require_send((keyspace.update("", |_| Some("")), keyspace.touch("", ttl)));
        require_send(keyspace.write_many([Write::delete("")]));
        require_send((keyspace.lock("", ttl), keyspace.try_lock("", ttl), lock.lost()));
        require_send(lock.release());
    };
}
