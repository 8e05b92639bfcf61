//! Runs SeaweedFS as an S3 server on loopback ports.

use crate::eventually;
use crate::pki::{Ca, CertSpec};
use crate::process::reserve_ports;
use crate::requirements::SEAWEEDFS;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// The bucket that exists when the server has started.
pub const BUCKET: &str = "example";

/// The access key ID that the server accepts.
pub const ACCESS_KEY: &str = "test-access-key";

/// The secret key of [`ACCESS_KEY`].
pub const SECRET_KEY: &str = "test/secret+key";

/// The flags that select SeaweedFS's ports, in the order in which the ports are assigned.
const PORT_FLAGS: [&str; 9] = [
    "s3.port",
    "s3.port.https",
    "filer.port",
    "s3.port.grpc",
    "filer.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
];

/// A running server, which is killed on drop. The methods that inspect and modify objects use the
/// SeaweedFS filer API, so they do not depend on the S3 client under test.
pub struct S3Server {
    child: Child,
    first_port: u16,
    dir: tempfile::TempDir,
}

impl S3Server {
    /// Starts the server and waits until it can store data in [`BUCKET`].
    pub fn start() -> Self {
        SEAWEEDFS.assert_declared();
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let identities = serde_json::json!({ "identities": [{
            "name": "test",
            "credentials": [{ "accessKey": ACCESS_KEY, "secretKey": SECRET_KEY }],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        let ca = Ca::new("S3 test CA");
        ca.issue_certificate(dir.path(), "s3", &CertSpec::node("s3"));
        for (name, text) in [
            ("s3.json", identities.to_string().as_str()),
            ("ca.pem", ca.pem()),
            // By default, the first writes wait several seconds for seven volumes.
            ("master.toml", "[master.volume_growth]\ncopy_1 = 1\n"),
        ] {
            fs::write(dir.path().join(name), text).expect("failed to write the configuration");
        }
        let first_port = reserve_ports(PORT_FLAGS.len() as u16);
        let log = File::create(dir.path().join("log")).expect("failed to create the log file");
        let mut weed = Command::new("weed");
        weed.args(["-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"])
            .args([
                "-master.telemetry=false",
                "-master.peers=none",
                "-master.volumeSizeLimitMB=256",
            ])
            .args(["-volume.max=32", "-volume.minFreeSpace=0", "-filer.localSocket=filer.sock"])
            .args(["-s3", "-s3.config=s3.json", "-s3.localSocket=s3.sock", "-s3.port.iceberg=0"])
            .args(["-s3.cert.file=s3.pem", "-s3.key.file=s3-key.pem"])
            .args(PORT_FLAGS.iter().zip(first_port..).map(|(flag, port)| format!("-{flag}={port}")))
            .current_dir(&dir)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", dir.path())
            .env("TMPDIR", dir.path());
        let child = weed.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
        let mut server = Self { child: child.expect("failed to start weed"), first_port, dir };
        eventually("SeaweedFS to store an object", || {
            let exit = server.child.try_wait().expect("failed to poll weed");
            assert!(exit.is_none(), "weed exited:\n{}", server.read_log());
            TcpStream::connect(server.address()).ok()?;
            TcpStream::connect(("127.0.0.1", first_port + 1)).ok()?;
            server.call_filer("PUT", "ready", b"ready").ok().filter(|(status, _)| *status == 201)
        });
        server
    }

    /// Returns the `HOST:PORT` of the plaintext S3 listener.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.first_port)
    }

    /// Returns the URL of the TLS listener, and the CA bundle that verifies it.
    pub fn tls_endpoint(&self) -> (String, PathBuf) {
        (format!("https://127.0.0.1:{}", self.first_port + 1), self.dir.path().join("ca.pem"))
    }

    /// Creates or replaces an object.
    pub fn put_object(&self, key: &str, contents: &[u8]) {
        let (status, body) = self.call_filer("PUT", key, contents).expect("the filer is down");
        assert_eq!(status, 201, "{key}: {body}");
    }

    /// Deletes an object.
    pub fn delete_object(&self, key: &str) {
        let (status, body) = self.call_filer("DELETE", key, b"").expect("the filer is down");
        assert_eq!(status, 204, "{key}: {body}");
    }

    /// Returns the sorted names of the objects and directories in a directory of the bucket.
    pub fn list(&self, directory: &str) -> Vec<String> {
        let path = format!("{directory}/?limit=100000");
        let (status, body) = self.call_filer("GET", &path, b"").expect("the filer is down");
        if status == 404 {
            return Vec::new();
        }
        let listing: serde_json::Value = serde_json::from_str(&body).expect("invalid listing");
        let entries = listing["Entries"].as_array().into_iter().flatten();
        let paths = entries.filter_map(|entry| entry["FullPath"].as_str());
        paths.filter_map(|path| Some(path.rsplit_once('/')?.1.to_owned())).collect()
    }

    fn call_filer(&self, method: &str, path: &str, body: &[u8]) -> io::Result<(u16, String)> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.first_port + 2))?;
        let head = format!(
            "{method} /buckets/{BUCKET}/{path} HTTP/1.0\r\nAccept: application/json\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.as_bytes(), body].concat())?;
        // After responding, SeaweedFS can wait for the client to close the connection first.
        stream.peek(&mut [0])?;
        let _ = stream.shutdown(Shutdown::Write); // fails if the server has already closed it
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let status = response.split(' ').nth(1).and_then(|status| status.parse().ok());
        let body = response.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
        status.zip(body).ok_or_else(|| io::Error::other("malformed response"))
    }

    fn read_log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        // Both calls fail only if the process has already been reaped.
        let _ = self.child.kill();
        let _ = self.child.wait();
        // SeaweedFS has no option to move these sockets out of /tmp.
        for (flag, port) in PORT_FLAGS.iter().zip(self.first_port..) {
            if let Some(service) = flag.strip_suffix(".port.grpc") {
                let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock"));
            }
        }
        if std::thread::panicking() {
            let log = self.read_log();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(10)..].join("\n");
            eprintln!("--- end of the SeaweedFS log:\n{tail}");
        }
    }
}
