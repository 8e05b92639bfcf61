//! Admin commands that report the status of the TLS certificates, and reload the certificates and
//! the access control file.

use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Node, survey};
use kvd_conditions::TrustDifferences;
use kvd_net::access::Access;
use kvd_net::access::audit::Caller;
use kvd_net::errors::Failure;
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use proto::tls::{Facts, span};
use proto::v1::{CertsCall, CertsReply, CertsRequest, CertsView, Level, answer, call};
use std::sync::Arc;
use std::time::Duration;

/// How long before its certificate expires the node starts to issue warnings. The warning is
/// repeated daily.
const WARN_BEFORE: Duration = Duration::from_secs(14 * 86_400);
const WARN_EVERY: Duration = Duration::from_secs(86_400);

/// The interval between checks for a renewed certificate.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Reports the certificate status of every node, or of the node named in the request. If requested,
/// each node reloads its certificates first.
#[boxed]
pub async fn handle_certs_request(
    node: &Arc<Node>,
    request: CertsRequest,
) -> Result<CertsReply, Failure> {
    let params = CertsCall { reload: request.reload };
    let extract = |answer| match answer {
        answer::Body::Certs(view) => Some(view),
        _ => None,
    };
    // A blank node has no peers, but can still report its own certificate.
    if node.cluster().is_err() && request.node.is_empty() {
        return Ok(CertsReply { nodes: vec![handle_local_certs_call(node, params)] });
    }
    let body = call::Body::Certs(params);
    let responses = survey::call_members(
        node,
        &request.node,
        body,
        || handle_local_certs_call(node, params),
        extract,
    )
    .await?;
    let view = |(node, outcome): (String, Result<CertsView, String>)| {
        outcome.unwrap_or_else(|error| CertsView { node, error, ..Default::default() })
    };
    let mut nodes: Vec<CertsView> = responses.into_iter().map(view).collect();
    let differences = TrustDifferences::find(
        nodes.iter().filter_map(|view| Some((view.node.as_str(), view.trust?))),
    );
    for view in &mut nodes {
        view.cas_differ = differences.cas.contains(&view.node);
        view.access_differs = differences.access.contains(&view.node);
    }
    Ok(CertsReply { nodes })
}

/// Reports this node's certificate status, after reloading the certificates if requested.
pub fn handle_local_certs_call(node: &Node, params: CertsCall) -> CertsView {
    let error = match params.reload {
        true => reload(node).err().unwrap_or_default(),
        false => String::new(),
    };
    let mut view = CertsView {
        node: node.name(),
        read_at_ms: node.security.loaded_at_ms(),
        access: node.security.access.load().is_enabled(),
        tokens: node.security.access.load().token_count() as u32,
        trust: Some(report_trust(node)),
        error,
        files_error: check_files(node).err().unwrap_or_default(),
        ..Default::default()
    };
    if let Some(tls) = &node.security.tls {
        let tls = tls.current();
        let facts = tls.facts.clone();
        view.expiring_ca = tls.expiring_ca.clone().unwrap_or_default();
        view.trusted_cas = tls.ca_names.clone();
        view.tls = true;
        view.subject = facts.name;
        view.names = facts.names;
        view.issuer = facts.issuer;
        (view.not_before, view.not_after) = (facts.not_before, facts.not_after);
    }
    view
}

/// Reloads the certificates and the access file. If any file is invalid, the previously loaded
/// certificates and access rules stay in use.
///
/// # Errors
///
/// Returns a message that names the invalid file and the problem.
pub fn reload(node: &Node) -> Result<(), String> {
    let outcome = try_reload(node);
    match &outcome {
        Ok(description) => {
            node.events.add(EventCode::Certificates, Level::Ok, format!("reloaded {description}"))
        }
        Err(reason) => node.events.add(
            EventCode::Certificates,
            Level::Degraded,
            format!("reload failed; keeping the current certificates and access rules: {reason}"),
        ),
    }
    outcome.map(|_| ())
}

/// Checks that the node could load its files again, as it must when it restarts.
fn check_files(node: &Node) -> Result<(), String> {
    read_access_file(node)?;
    node.security
        .tls
        .iter()
        .try_for_each(|tls| tls.check_files())
        .map_err(|error| error.to_string())
}

fn read_access_file(node: &Node) -> Result<Option<Access>, String> {
    let security = &node.security;
    let access =
        security.access_file.as_ref().map(|file| Access::load(file, security.tls.is_some()));
    access.transpose().map_err(|error| error.to_string())
}

fn try_reload(node: &Node) -> Result<String, String> {
    let security = &node.security;
    let access = read_access_file(node)?;
    let mut description = Vec::new();
    if let Some(tls) = &security.tls {
        let facts = tls.reload().map_err(|error| error.to_string())?;
        description.push(describe_certificate(&facts));
    }
    if let Some(access) = access {
        security.access.store(Arc::new(access));
        description.push("access file".into());
    }
    if description.is_empty() {
        return Ok("nothing, because neither TLS nor an access file is configured".into());
    }
    security.mark_reloaded();
    Ok(description.join(", "))
}

/// Reloads the TLS files whenever the certificate or the key changes, until the node stops.
#[boxed]
pub async fn reload_renewed(node: Arc<Node>) {
    let Some(tls) = node.security.tls.clone() else { return };
    let (mut failed, mut reported) = (None, None);
    loop {
        clock::sleep_until_tick(RENEWAL_CHECK_INTERVAL).await;
        let tls = Arc::clone(&tls);
        let attempt = blocking::spawn(move || tls.find_change().map(|files| (files, tls.reload())));
        let Ok(Some((files, outcome))) = attempt.await else { continue };
        match outcome {
            Ok(facts) => {
                node.audit(Caller::default(), "reload renewed certs", "", Ok(()));
                node.events.add(
                    EventCode::Certificates,
                    Level::Ok,
                    format!("reloaded {}", describe_certificate(&facts)),
                );
            }
            // The two files may be replaced one after the other, so one failure is not reported.
            Err(error) if failed.replace(files) == Some(files) && reported != Some(files) => {
                reported = Some(files);
                let text = format!("reload failed; keeping the current certificates: {error}");
                node.events.add(EventCode::Certificates, Level::Degraded, text);
            }
            Err(_) => {}
        }
    }
}

fn describe_certificate(facts: &Facts) -> String {
    let left = facts.not_after.saturating_sub((clock::now_ms() / 1000) as i64).max(0);
    format!("certificate for {} (valid for {})", facts.name, span(left as u64))
}

/// Returns when the certificate chain expires, in Unix milliseconds, if it should have been renewed. A
/// short-lived certificate is typically renewed when a third of its validity is left.
pub(super) fn find_overdue_expiry(node: &Node) -> Option<u64> {
    let tls = node.security.tls.as_ref()?.current();
    let [from_ms, until_ms] = [tls.facts.not_before, tls.facts.not_after]
        .map(|at| (at.max(0) as u64).saturating_mul(1000));
    let notice_ms = (until_ms.saturating_sub(from_ms) / 4).min(WARN_BEFORE.as_millis() as u64);
    (clock::now_ms() + notice_ms >= until_ms).then_some(until_ms)
}

/// Returns the digests of the files that this node has loaded.
pub(super) fn report_trust(node: &Node) -> proto::v1::Trust {
    proto::v1::Trust {
        ca_digest: node.security.tls.as_ref().map_or(0, |tls| tls.current().ca_digest),
        access_digest: node.security.access.load().digest(),
    }
}

/// Warns when the node's certificate chain is about to expire. Runs until the node stops.
#[boxed]
pub async fn watch_expiry(node: Arc<Node>) {
    let Some(tls) = node.security.tls.clone() else { return };
    let mut reloads = tls.subscribe_to_reloads();
    loop {
        let left = tls.current().facts.not_after.saturating_sub((clock::now_ms() / 1000) as i64);
        let left = left.max(0) as u64;
        if left < WARN_BEFORE.as_secs() {
            let current = tls.current();
            let subject = match &current.expiring_ca {
                Some(ca) => format!("the CA certificate {ca:?}"),
                None => format!("the certificate for {}", current.facts.name),
            };
            let expiry =
                if left == 0 { "has expired".into() } else { format!("expires in {}", span(left)) };
            let description =
                format!("{subject} {expiry}; replace it, then run: kvctl certs reload");
            node.events.add(EventCode::Certificates, Level::Degraded, description);
        }
        // Check again early if the certificate is reloaded.
        let _ = tokio::time::timeout(WARN_EVERY, reloads.changed()).await;
    }
}
