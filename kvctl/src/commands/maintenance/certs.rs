//! `certs list|reload`: lists or reloads the nodes' TLS certificates.

use super::jobs::{format_optional_time, none_if_empty};
use crate::command::{CHANGE, Properties, READ, Run};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{CommandResult, Envelope, Schema, print_note};
use crate::time::now_ms;
use clap::Args;
use proto::natural;
use proto::tls::span;
use proto::v1::{CertsReply, CertsRequest, CertsView};
use schemars::JsonSchema;
use serde::Serialize;

const LIST_SCHEMA: Schema = Schema::enveloped::<Vec<CertJson>>("kvctl.certs.list/v1");
const RELOAD_SCHEMA: Schema = Schema::enveloped::<Vec<CertJson>>("kvctl.certs.reload/v1");

/// Certificates that expire within this many seconds are highlighted.
const EXPIRY_WARNING_SECONDS: i64 = 14 * 86_400;

/// The JSON output for one node's TLS certificate.
#[derive(Debug, JsonSchema, Serialize)]
struct CertJson {
    node: String,
    tls: bool,
    subject: Option<String>,
    names: Vec<String>,
    issuer: Option<String>,
    not_before: Option<String>,
    not_after: Option<String>,
    read_at: Option<String>,
    access: bool,
    error: Option<String>,
    /// The CA that expires at `not_after`, or null if the node's own certificate expires first.
    expiring_ca: Option<String>,
    /// Null if the node did not report its CAs and access rules.
    trust: Option<TrustJson>,
}

/// A node's CAs and access rules, compared with the majority of the listed nodes.
#[derive(Debug, JsonSchema, Serialize)]
struct TrustJson {
    cas: Vec<String>,
    ca_digest: String,
    cas_differ: bool,
    tokens: u32,
    access_digest: String,
    access_differs: bool,
}

/// List each node's certificate and expiry, and differences in CAs or access rules
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  kvctl certs list\n  kvctl certs list -o json | jq -r '.data[].not_after'"
)]
pub(crate) struct ListCertsArgs {
    /// Show only this node's certificate
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

impl Run for ListCertsArgs {
    const PROPERTIES: Properties = READ;
    const SCHEMAS: &[Schema] = &[LIST_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let node = self.node;
        let reply = send_request(connection, false, node).await?;
        print_certs(settings, LIST_SCHEMA.name, &reply)?;
        let is_partial = reply.nodes.iter().any(|view| !view.error.is_empty());
        Ok(if is_partial { Exit::Partial } else { Exit::Ok })
    }
}

/// Make the nodes reload their certificates and access files. Exits with code 12 if only some
/// nodes succeed, or if their CAs or access rules differ afterwards
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  kvctl certs reload\n  kvctl certs reload --node n2")]
pub(crate) struct ReloadCertsArgs {
    /// Reload the files only on this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

impl Run for ReloadCertsArgs {
    const PROPERTIES: Properties = CHANGE;
    const SCHEMAS: &[Schema] = &[RELOAD_SCHEMA];

    async fn run(self, settings: &Settings, connection: &Connection) -> Result<Exit, Failure> {
        let node = self.node;
        let reply = send_request(connection, true, node).await?;
        print_certs(settings, RELOAD_SCHEMA.name, &reply)?;
        let failed = reply.nodes.iter().filter(|view| !view.error.is_empty()).count();
        Ok(match failed {
            0 if reply.nodes.iter().any(differs) => Exit::Partial,
            0 => Exit::Ok,
            all if all == reply.nodes.len() => Exit::Refused,
            _ => Exit::Partial,
        })
    }
}

async fn send_request(
    connection: &Connection,
    reload: bool,
    node: Option<String>,
) -> Result<CertsReply, Failure> {
    let action = if reload { "reloading certificates" } else { "fetching certificates" };
    let node = node.unwrap_or_default();
    let mut reply = connection
        .call(action, RetryPolicy::Read, |_| CertsRequest { reload, node: node.clone() })
        .await?;
    natural::sort_by_name(&mut reply.nodes, |view| &view.node);
    Ok(reply)
}

fn print_certs(
    settings: &Settings,
    schema: &'static str,
    reply: &CertsReply,
) -> Result<(), Failure> {
    let table = build_cert_table(&reply.nodes, (now_ms() / 1000) as i64);
    let data: Vec<CertJson> = reply.nodes.iter().map(cert_to_json).collect();
    let answer = CommandResult {
        names: reply.nodes.iter().map(|view| view.node.clone()).collect(),
        envelope: &Envelope::without_cluster(schema, data),
        heading: String::new(),
        table,
    };
    answer.print(settings)?;
    if reply.nodes.iter().any(differs) {
        print_note(
            settings,
            "warning: the nodes have different CAs or access rules, so a revoked credential may \
             still work; copy the same files to every node, then run: kvctl certs reload",
        );
    }
    Ok(())
}

fn differs(view: &CertsView) -> bool {
    view.cas_differ || view.access_differs
}

/// Formats the number of entries in a file and the start of its digest.
fn describe_file(entries: usize, digest: Option<u64>, differs: bool) -> String {
    let Some(digest) = digest else { return "?".into() };
    format!("{entries} ({:06x}){}", digest >> 40, if differs { " differs" } else { "" })
}

fn build_cert_table(nodes: &[CertsView], now: i64) -> Table {
    let mut table =
        Table::new(&["NODE", "CERTIFICATE", "EXPIRES IN", "SIGNED BY", "ACCESS", "ERROR"])
            .with_tsv_name("EXPIRES IN", "ends_in")
            .with_optional_columns(&["ACCESS", "SIGNED BY", "CERTIFICATE"]);
    for view in nodes {
        let subject = match view.tls {
            true => Cell::from(view.subject.as_str()),
            false => Cell::from("none (TLS disabled)").with_tsv_text("none: not secured"),
        };
        let access = match view.access {
            // A node that did not respond reports no access file.
            false if !view.error.is_empty() => Cell::from("?"),
            true => Cell::from("access file").with_tsv_text("by file"),
            false => Cell::from("unrestricted").with_tsv_text("everybody"),
        };
        let issuer = if view.tls { &view.issuer } else { "-" };
        let ends = match (view.tls, view.not_after - now) {
            (false, _) => Cell::from("-"),
            (true, ..0) => Cell::with_tone("expired", Tone::Alarm).with_tsv_text("it has ended"),
            (true, left @ ..EXPIRY_WARNING_SECONDS) => {
                Cell::with_tone(span(left as u64), Tone::Alarm)
            }
            (true, left) => span(left as u64).into(),
        };
        table.add_row(vec![
            view.node.as_str().into(),
            subject,
            ends,
            issuer.into(),
            access,
            Cell::with_tone(
                if view.error.is_empty() { &view.files_error } else { &view.error }.clone(),
                Tone::Alarm,
            ),
        ]);
    }
    let expiring = nodes.iter().map(|it| it.expiring_ca.clone());
    table.append_column_unless_empty("EXPIRES FIRST", expiring.collect());
    if nodes.iter().any(|it| it.cas_differ) {
        let describe = |it: &CertsView| {
            describe_file(it.trusted_cas.len(), it.trust.map(|it| it.ca_digest), it.cas_differ)
        };
        table.append_column_unless_empty("TRUSTED CAS", nodes.iter().map(describe).collect());
    }
    if nodes.iter().any(|it| it.access_differs) {
        let describe = |it: &CertsView| {
            describe_file(
                it.tokens as usize,
                it.trust.map(|it| it.access_digest),
                it.access_differs,
            )
        };
        table.append_column_unless_empty("TOKENS", nodes.iter().map(describe).collect());
    }
    table
}

fn cert_to_json(view: &CertsView) -> CertJson {
    let at_second = |seconds: i64| format_optional_time(seconds.max(0) as u64 * 1000);
    CertJson {
        node: view.node.clone(),
        tls: view.tls,
        subject: none_if_empty(&view.subject),
        names: view.names.clone(),
        issuer: none_if_empty(&view.issuer),
        not_before: at_second(view.not_before),
        not_after: at_second(view.not_after),
        read_at: format_optional_time(view.read_at_ms),
        access: view.access,
        error: none_if_empty(&view.error),
        expiring_ca: none_if_empty(&view.expiring_ca),
        trust: view.trust.map(|trust| TrustJson {
            cas: view.trusted_cas.clone(),
            ca_digest: format!("{:016x}", trust.ca_digest),
            cas_differ: view.cas_differ,
            tokens: view.tokens,
            access_digest: format!("{:016x}", trust.access_digest),
            access_differs: view.access_differs,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tsv_output_is_stable() {
        let plain = CertsView { node: "n1".into(), ..Default::default() };
        let expired = CertsView {
            node: "n2".into(),
            tls: true,
            subject: "n2".into(),
            issuer: "ca".into(),
            access: true,
            ..Default::default()
        };
        assert_eq!(
            build_cert_table(&[plain, expired], 1).render_tsv(),
            "node\tcertificate\tends_in\tsigned_by\taccess\terror\n\
             n1\tnone: not secured\t-\t-\teverybody\t\n\
             n2\tn2\tit has ended\tca\tby file\t\n"
        );
    }
}
