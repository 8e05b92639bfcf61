//! Finds the settings that would not work as written under the installed systemd service.
//!
//! The unit files are read directly, so that the checks also work while systemd is not running, for
//! example during the build of a machine image.

use super::{Config, read_config_file};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

/// The directories that can contain the unit, from highest to lowest precedence.
const UNIT_DIRS: [&str; 3] =
    ["/etc/systemd/system", "/usr/local/lib/systemd/system", "/usr/lib/systemd/system"];

/// The directories that `ProtectHome` applies to.
const HOME_DIRS: &[&str] = &["/home", "/root", "/run/user"];

/// The directories that `PrivateTmp` applies to.
const TMP_DIRS: &[&str] = &["/tmp", "/var/tmp"];

/// The spellings of a true boolean, which systemd compares case-insensitively.
const TRUE_VALUES: [&str; 6] = ["1", "yes", "y", "true", "t", "on"];

/// The list settings: each assignment adds to the list, and an empty one resets it.
const LIST_SETTINGS: [&str; 3] = ["ReadWritePaths", "BindPaths", "BindReadOnlyPaths"];

/// The last value of each setting and environment variable of `kvd.service`.
struct Unit(BTreeMap<String, String>);

/// Returns the warnings for `config`, which was read from `file`. There are none unless the service
/// is installed.
pub(super) fn find_warnings(config: &Config, file: Option<&Path>) -> Vec<String> {
    let Some(unit) = Unit::read_installed() else { return Vec::new() };
    let own_file = unit.get("KVD_CONFIG").map(Path::new);
    let Some(file) = file else {
        let unread = own_file.map(|path| format!("{} was not read; pass --config", path.display()));
        return Vec::from_iter(unread);
    };
    let own_file = own_file.filter(|path| path.canonicalize().ok() == file.canonicalize().ok());
    let named = [
        ("KVD_TLS_CA", &config.tls_ca),
        ("KVD_TLS_CERT", &config.tls_cert),
        ("KVD_TLS_KEY", &config.tls_key),
        ("KVD_TLS_CLIENT_CA", &config.tls_client_ca),
        ("KVD_ACCESS", &config.access),
    ];
    let named = named.map(|(variable, path)| unit.get(variable).map(Path::new).or(path.as_deref()));
    let files = named.into_iter().flatten().chain(own_file);
    // An environment file can override the unit's own value.
    let data_dir = unit.get("KVD_DATA_DIR").filter(|_| unit.get("EnvironmentFile").is_none());
    let ignored = data_dir.and_then(|dir| describe_ignored_data_dir(file, dir.as_ref()));
    let unwritable = data_dir.and_then(|dir| unit.describe_unwritable(dir.as_ref()));
    files
        .filter_map(|path| unit.describe_unreadable(path))
        .chain(ignored)
        .chain(unwritable)
        .collect()
}

/// Returns a warning if `file` sets a data directory other than `effective`, the value of
/// `KVD_DATA_DIR`.
pub(crate) fn describe_ignored_data_dir(file: &Path, effective: &Path) -> Option<String> {
    let ignored = read_config_file(file).ok()?.data_dir.filter(|dir| dir != effective)?;
    let (file, ignored, effective) = (file.display(), ignored.display(), effective.display());
    Some(format!(
        "data_dir in {file} is ignored, because KVD_DATA_DIR overrides it: the data is stored in \
         {effective}, not in {ignored}. To move it, stop the node, move the directory, and set \
         KVD_DATA_DIR and ReadWritePaths with: systemctl edit kvd"
    ))
}

impl Unit {
    fn read_installed() -> Option<Self> {
        let read = |dir| fs::read_to_string(Path::new(dir).join("kvd.service")).ok();
        let mut texts = vec![UNIT_DIRS.into_iter().find_map(read)?];
        let entries = fs::read_dir(Path::new(UNIT_DIRS[0]).join("kvd.service.d"));
        let paths = entries.into_iter().flatten().flatten().map(|entry| entry.path());
        let mut drop_ins =
            Vec::from_iter(paths.filter(|path| path.extension() == Some("conf".as_ref())));
        drop_ins.sort();
        texts.extend(drop_ins.iter().flat_map(fs::read_to_string));
        Some(Self::parse(&texts.join("\n")))
    }

    fn parse(text: &str) -> Self {
        let mut settings = BTreeMap::new();
        for line in text.lines().map(str::trim) {
            let assignments = match line.strip_prefix("Environment=") {
                Some(variables) => proto::shell::split(variables).unwrap_or_default(),
                None => vec![line.to_owned()],
            };
            let pairs = assignments.iter().filter_map(|assignment| assignment.split_once('='));
            for (key, value) in pairs.map(|(key, value)| (key.trim(), value.trim())) {
                let setting: &mut String = settings.entry(key.to_owned()).or_default();
                let is_appended = LIST_SETTINGS.contains(&key) && !value.is_empty();
                *setting =
                    if is_appended { format!("{setting} {value}") } else { value.to_owned() };
            }
        }
        Self(settings)
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    fn is_true(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| TRUE_VALUES.contains(&value.to_lowercase().as_str()))
    }

    fn describe_unreadable(&self, path: &Path) -> Option<String> {
        let problem = format!("kvd.service cannot read {}", path.display());
        if path.is_relative() {
            return Some(format!(
                "{problem}, because the service's working directory is /. Use an absolute path"
            ));
        }
        if let Some(setting) = self.find_hiding_setting(path) {
            return Some(format!(
                "{problem}, because the unit sets {setting}. Move the file to /etc/kvd"
            ));
        }
        let user = self.find_denied_user("-r", path)?;
        Some(format!(
            "{problem} as user {user}. Give that user access to the file and its directories"
        ))
    }

    fn describe_unwritable(&self, dir: &Path) -> Option<String> {
        // systemd creates the state directory and corrects its owner.
        if self
            .get("StateDirectory")
            .is_some_and(|name| dir.starts_with(Path::new("/var/lib").join(name)))
        {
            return None;
        }
        let problem = format!("kvd.service cannot write to {}", dir.display());
        if let Some(setting) = self.find_hiding_setting(dir) {
            return Some(format!(
                "{problem}, because the unit sets {setting}. Choose another directory"
            ));
        }
        if let Some(setting) = self.find_read_only_setting(dir) {
            return Some(format!(
                "{problem}, because the unit sets {setting}. Add it to ReadWritePaths"
            ));
        }
        let user = self.find_denied_user("-w", dir.ancestors().find(|path| path.exists())?)?;
        Some(format!("{problem} as user {user}. Create the directory and make that user its owner"))
    }

    /// Returns the unit setting that hides `path` from the service, if any.
    fn find_hiding_setting(&self, path: &Path) -> Option<&'static str> {
        let is_bound = self.lists("BindPaths", path) || self.lists("BindReadOnlyPaths", path);
        let hides_home =
            self.is_true("ProtectHome") || self.get("ProtectHome") == Some("tmpfs") && !is_bound;
        if hides_home && is_inside(path, HOME_DIRS) {
            return Some("ProtectHome");
        }
        let hides_tmp =
            self.is_true("PrivateTmp") || self.get("PrivateTmp") == Some("disconnected");
        (hides_tmp && is_inside(path, TMP_DIRS)).then_some("PrivateTmp")
    }

    /// Returns the unit setting that makes `dir` read-only for the service, if any.
    fn find_read_only_setting(&self, dir: &Path) -> Option<&'static str> {
        if self.lists("ReadWritePaths", dir) || self.lists("BindPaths", dir) {
            return None;
        }
        if self.get("ProtectHome") == Some("read-only") && is_inside(dir, HOME_DIRS) {
            return Some("ProtectHome");
        }
        let is_protected = match self.get("ProtectSystem") {
            Some("strict") => true,
            Some("full") => is_inside(dir, &["/usr", "/boot", "/efi", "/etc"]),
            _ => self.is_true("ProtectSystem") && is_inside(dir, &["/usr", "/boot", "/efi"]),
        };
        is_protected.then_some("ProtectSystem")
    }

    /// Returns whether `dir` is inside one of the paths of a list setting.
    fn lists(&self, setting: &str, dir: &Path) -> bool {
        let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let paths = proto::shell::split(self.get(setting).unwrap_or_default());
        // The prefixes mark a path as optional, or as relative to the unit's root directory.
        paths
            .unwrap_or_default()
            .iter()
            // A bind mount has the form SOURCE[:DESTINATION[:OPTIONS]].
            .map(|entry| entry.split(':').nth(1).unwrap_or(entry))
            .map(|path| Path::new(path.trim_start_matches(['-', '+'])))
            .any(|path| dir.starts_with(path) || resolve(dir).starts_with(resolve(path)))
    }

    /// Returns the service's user if `test OPERATOR PATH` fails for it. Only root can switch to that user.
    fn find_denied_user(&self, operator: &str, path: &Path) -> Option<&str> {
        let user = self.get("User").filter(|_| rustix::process::geteuid().is_root())?;
        let mut test = Command::new("/sbin/runuser");
        test.args(["-u", user, "--", "/usr/bin/test", operator]).arg(path).stderr(Stdio::null());
        (!test.status().ok()?.success()).then_some(user)
    }
}

/// Returns whether `path`, or the file that it links to, is inside one of `dirs`.
fn is_inside(path: &Path, dirs: &[&str]) -> bool {
    let target = path.canonicalize().unwrap_or_default();
    dirs.iter().any(|dir| path.starts_with(dir) || target.starts_with(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_must_be_visible_and_among_the_writable_paths() {
        let packaged = include_str!("../../packaging/systemd/kvd.service");
        let is_denied_by = |setting: &str, dir: &str, drop_in: &str| {
            let warning =
                Unit::parse(&format!("{packaged}{drop_in}")).describe_unwritable(dir.as_ref());
            warning.is_some_and(|warning| warning.contains(setting))
        };
        assert!(is_denied_by("ProtectHome", "/home/kvd", "ReadWritePaths=/home/kvd"));
        let read_only = "ProtectHome=read-only\nReadWritePaths=";
        assert!(is_denied_by("ProtectHome", "/home/kvd", read_only));
        assert!(!is_denied_by("Protect", "/home/kvd", &format!("{read_only}/home/kvd")));
        assert!(is_denied_by("PrivateTmp", "/tmp/kvd", "PrivateTmp=true"));
        assert!(is_denied_by("ProtectSystem", "/usr/kvd", "ProtectSystem=on"));
        for (drop_in, is_denied) in [
            ("ReadWritePaths=/srv/other", true),
            ("ReadWritePaths=/srv/kvd\nReadWritePaths=", true),
            ("ReadWritePaths=/opt -/srv\nReadWritePaths=/mnt", false),
        ] {
            assert_eq!(is_denied_by("ProtectSystem", "/srv/kvd", drop_in), is_denied, "{drop_in}");
        }
    }

    #[test]
    fn drop_ins_override_the_packaged_unit() {
        let packaged = include_str!("../../packaging/systemd/kvd.service");
        let hidden = |unit: &Unit| {
            let warning = unit.describe_unreadable("/home/me/key.pem".as_ref());
            warning.is_some_and(|warning| warning.contains("ProtectHome"))
        };
        let unit = Unit::parse(packaged);
        assert_eq!(
            (unit.get("User"), unit.get("KVD_DATA_DIR")),
            (Some("kvd"), Some("/var/lib/kvd"))
        );
        assert!(hidden(&unit));
        let drop_in = "[Service]\nEnvironment=\"KVD_DATA_DIR=/a b\"\n#User=other\nProtectHome=no";
        let unit = Unit::parse(&format!("{packaged}{drop_in}"));
        assert_eq!((unit.get("User"), unit.get("KVD_DATA_DIR")), (Some("kvd"), Some("/a b")));
        assert!(!hidden(&unit));

        let is_hidden_by = |value| hidden(&Unit::parse(&format!("{packaged}ProtectHome={value}")));
        for value in ["1", "true", "On", "Y", "t", "tmpfs"] {
            assert!(is_hidden_by(value), "{value}");
        }
        for value in ["0", "off", "read-only", "tmpfs\nBindReadOnlyPaths=/home/me"] {
            assert!(!is_hidden_by(value), "{value}");
        }
    }
}
