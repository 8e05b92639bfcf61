//! A tour of the client library. The first argument is the address of a node.

use futures_util::TryStreamExt;
use kvd_client::{Client, Error, Write};
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Error> {
    run(std::env::args().nth(1).unwrap_or("127.0.0.1:7400".into())).await
}

pub(crate) async fn run(seed: String) -> Result<(), Error> {
    let client = Client::connect([seed]).await?;
    let shop = client.keyspace("default");

    // Concurrent writes leave several values, so an update merges all of them.
    shop.put("cart", "apples").await?;
    shop.update("cart", |carts| {
        let mut items = BTreeSet::from([&b"pears"[..]]);
        items.extend(carts.iter().flat_map(|cart| cart.split(|byte| *byte == b',')));
        Some(Vec::from_iter(items).join(&b','))
    })
    .await?;
    println!("{:?}", shop.get("cart").await?.value()?); // Some(b"apples,pears")

    // The watch starts with the current state.
    let mut changes = shop.watch("cart");
    if let Some(event) = changes.try_next().await? {
        println!("{} key", event.entries.len()); // 1 key
    }
    shop.touch("cart", Duration::from_secs(3600)).await?;
    println!("{}", shop.incr("visits", 1).await?); // 1

    let prices = (0..5000).map(|item| Write::put(format!("price:{item}"), "9.99"));
    for result in shop.write_many(prices).await {
        result?;
    }
    let prices: Vec<_> = shop.list("price:").try_collect().await?;
    println!("{} prices", prices.len()); // 5000 prices

    let lock = client.keyspace("locks").lock("checkout", Duration::from_secs(30)).await?;
    tokio::select! {
        () = lock.lost() => eprintln!("the lock was lost"),
        deleted = shop.delete("cart") => drop(deleted?),
    }
    lock.release().await
}
