//! `load`: imports values from JSON, a table, a directory tree, Redis or another store's export.

mod batcher;
mod dialect;
mod expiry;
mod export;
mod input;
mod item;
mod json;
mod loader;
mod options;
mod ordering;
mod outcome;
mod preview;
mod puts;
mod queues;
mod quoting;
mod reader;
mod redis;
mod repeats;
mod report;
mod rows;
mod source;
mod table;
mod target;
mod unsettled;
mod writer;

use crate::args::{ExportFormat, LoadArgs, LoadCheck, OnConflict};
use crate::config::Settings;
use crate::confirm::confirm_if_protected;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::progress::Progress;
use batcher::Batcher;
use loader::Loader;
use reader::spawn_reader;
use repeats::RejectedRepeats;
use std::sync::Arc;
use writer::KeyWriter;

pub(crate) use expiry::Expiry;
pub(crate) use item::{ItemValues, Items, LoadItem, LoadValue, SourcePosition};
pub(crate) use options::LoadOptions;
pub(crate) use outcome::FailedKey;
pub(crate) use preview::{LoadEffect, predict_effect};
pub(crate) use report::{LoadCounts, LoadReport, ReportFile};
pub(crate) use source::Source;
pub(crate) use target::TargetKeyspace;

pub(crate) async fn run(
    settings: &Settings,
    connection: &Connection,
    args: LoadArgs,
) -> Result<Exit, Failure> {
    let report = ReportFile::create(args.report.clone(), args.file.as_deref())?;
    let mut counts = LoadCounts::default();
    let result = open_and_load(settings, connection, args, &mut counts).await;
    report.finish(counts, result)
}

async fn open_and_load(
    settings: &Settings,
    connection: &Connection,
    args: LoadArgs,
    counts: &mut LoadCounts,
) -> Result<Exit, Failure> {
    confirm_if_protected(settings, "loading values").await?;
    let args = Arc::new(args);
    let asked = Arc::clone(&args);
    let omissions = redis::Omissions::default();
    let reported = omissions.clone();
    let opened = tokio::task::spawn_blocking(move || {
        redis::open_source(&asked, reported).unwrap_or_else(|| source::open_source(&asked))
    })
    .await;
    let mut source = match opened.map_err(|error| Failure::internal(error.to_string())).flatten() {
        Err(failure)
            if failure.code() == input::EMPTY && args.force.contains(&LoadCheck::Empty) =>
        {
            Source { items: Box::new(std::iter::empty()), total: None }
        }
        opened => opened?,
    };
    omissions.adapt_to_target(connection, &settings.keyspace).await?;
    if !args.force.contains(&LoadCheck::UnknownFields) {
        source.items = Box::new(source.items.map(|item| item.map(source::reject_unknown_fields)));
    }

    let repeats = repeats::Repeats::default();
    // A tree has no repeats, and those of a Redis scan are harmless.
    if args.tree.is_none() && !omissions.is_redis_source() {
        source.items = repeats.track(source.items, select_rejected_repeats(&args));
    }

    let options = LoadOptions {
        parallel: args.parallel.map(usize::from),
        on_conflict: args.on_conflict,
        cap_ttl: args.cap_ttl,
        integers: args.integers,
        quorum: args.quorum.clone(),
        warns_about_padded_keys: args.key.is_some(),
    };
    let exit = load_source(settings, connection, &options, source, counts).await;

    let late_repeats = repeats.finish(counts).await;
    omissions.print(settings);
    let exit = exit?;
    late_repeats.map(|()| exit)
}

fn select_rejected_repeats(args: &LoadArgs) -> RejectedRepeats {
    if args.force.contains(&LoadCheck::Repeats) {
        RejectedRepeats::None
    } else if args.from == Some(ExportFormat::Dynamodb) {
        RejectedRepeats::All
    } else if args.on_conflict == OnConflict::Sibling {
        // Both rows are stored, or the later one fails because the keyspace has no siblings.
        RejectedRepeats::None
    } else {
        RejectedRepeats::WithOtherValue
    }
}

/// Writes all items from a source to the cluster, adds their outcomes to `counts` and returns the
/// exit code.
pub(crate) async fn load_source(
    settings: &Settings,
    connection: &Connection,
    options: &LoadOptions,
    Source { items, total }: Source,
    counts: &mut LoadCounts,
) -> Result<Exit, Failure> {
    let target = &TargetKeyspace::fetch(connection, &settings.keyspace).await?;
    options.validate_quorum(&target.keyspace)?;
    connection.enable_routing().await.map_err(|failure| failure.state("nothing was loaded"))?;

    let (batcher, requests) = Batcher::new();
    let writer = KeyWriter::new(settings, connection, options, target, batcher);
    let r = writer.read_quorum();
    let loader = Loader { settings, connection, options, target, writer };
    let progress = Progress::new(settings, "load", total);
    tokio::select! {
        exit = loader.load_all(spawn_reader(items), progress, counts) => exit,
        () = requests.run(settings, connection, target, r) => unreachable!("the batcher runs for as long as the loader exists"),
    }
}
