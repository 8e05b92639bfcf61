//! An HTTP proxy in front of the S3 server that records requests and injects faults.

use parking_lot::Mutex;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

/// What the proxy does with one request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Forward,
    /// Forwards half of the request body and closes both connections.
    CutRequest,
    /// Returns half of the response and closes the connection.
    CutResponse,
    /// Forwards half of the request body and waits until the client disconnects.
    Stall,
    /// Responds with this status and S3 error code.
    Reject(u16, &'static str),
    /// Responds with a temporary redirect to the S3 server.
    Redirect,
    /// Changes the modification times in a listing to the year 2000.
    Backdate,
}

type Rule = Box<dyn FnMut(&str) -> Action + Send>;

struct State {
    rule: Rule,
    /// The request line and headers of each request since the rule was set, with the action taken.
    log: Vec<(String, Action)>,
}

pub(super) struct Proxy {
    pub address: String,
    state: Arc<Mutex<State>>,
}

impl Proxy {
    /// Starts a proxy that runs until the test process exits.
    pub(super) fn start(upstream: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let state = State { rule: Box::new(|_| Action::Forward), log: Vec::new() };
        let state = Arc::new(Mutex::new(state));
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (state, upstream) = (Arc::clone(&shared), upstream.clone());
                // An I/O error closes the connection, which is all that the client needs to see.
                std::thread::spawn(move || relay(client, &upstream, &state));
            }
        });
        Self { address, state }
    }

    /// Sets the function that selects an action from a request's head, and clears the log.
    pub(super) fn set_rule(&self, rule: impl FnMut(&str) -> Action + Send + 'static) {
        *self.state.lock() = State { rule: Box::new(rule), log: Vec::new() };
    }

    /// Counts the logged requests that match.
    pub(super) fn count(&self, matches: impl Fn(&str, Action) -> bool) -> usize {
        let state = self.state.lock();
        state.log.iter().filter(|(head, action)| matches(head, *action)).count()
    }
}

/// Relays one request. The response tells the client to close the connection.
fn relay(mut client: TcpStream, upstream: &str, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(client.try_clone()?);
    let (head, mut body) = read_message(&mut reader)?;
    let action = {
        let mut state = state.lock();
        let action = (state.rule)(&head);
        state.log.push((head.clone(), action));
        action
    };
    if let Action::Reject(status, code) = action {
        // Some servers quote the request, including its signature and session token.
        let quoted = head.lines().filter(|it| it.contains("token: ") || it.contains("Signature="));
        let quoted = Vec::from_iter(quoted.filter_map(|it| it.rsplit(' ').next())).join(" ");
        let body = format!("<Error><Code>{code}</Code><Message>for {quoted}</Message></Error>");
        return write!(client, "HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}");
    }
    if action == Action::Redirect {
        let location = format!("http://{upstream}{}", head.split(' ').nth(1).unwrap());
        return write!(
            client,
            "HTTP/1.1 307 X\r\nConnection: close\r\nLocation: {location}\r\n\r\n"
        );
    }
    let mut server = TcpStream::connect(upstream)?;
    server.write_all(format!("{}\r\nConnection: close\r\n\r\n", head.trim_end()).as_bytes())?;
    if matches!(action, Action::CutRequest | Action::Stall) {
        server.write_all(&body[..body.len() / 2])?;
        if action == Action::Stall {
            reader.read_to_end(&mut body)?;
        }
        return Ok(());
    }
    server.write_all(&body)?;
    let (head, body) = read_message(&mut BufReader::new(server))?;
    let mut response = [head.into_bytes(), body].concat();
    match action {
        Action::CutResponse => response.truncate(response.len() / 2),
        Action::Backdate => {
            const TAG: &[u8] = b"<LastModified>";
            for at in TAG.len()..response.len() {
                if response[..at].ends_with(TAG) {
                    response[at..at + 4].copy_from_slice(b"2000");
                }
            }
        }
        _ => {}
    }
    client.write_all(&response)
}

/// Reads the head and the body of a request or a response.
fn read_message(reader: &mut impl BufRead) -> io::Result<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let lowercase = head.to_lowercase();
    let length = lowercase.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;
    if lowercase.contains("transfer-encoding: chunked") {
        reader.read_to_end(&mut body)?;
    }
    Ok((head, body))
}
