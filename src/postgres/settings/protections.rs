//! Decides which parameters the fallback after a failed start may take back.
//!
//! A server that stays down is noticed, and another member can take over. One that runs without a protection is not.

/// Parameters that protect clients or their commits, beside those of [`PREFIXES`].
const NAMES: [&str; 22] = [
    "archive_command",
    "archive_library",
    "archive_mode",
    "authentication_timeout",
    "data_sync_retry",
    "default_transaction_read_only",
    "fsync",
    "full_page_writes",
    "hba_file",
    "ident_file",
    "local_preload_libraries",
    "log_connections",
    "log_disconnections",
    "log_statement",
    "password_encryption",
    "row_security",
    "session_preload_libraries",
    "shared_preload_libraries",
    "unix_socket_group",
    "unix_socket_permissions",
    "wal_log_hints",
    "wal_sync_method",
];
const PREFIXES: [&str; 10] = [
    "allow_",
    "auth_delay.",
    "credcheck.",
    "gss_",
    "krb_",
    "oauth_",
    "passwordcheck.",
    "pgaudit.",
    "scram_",
    "synchron",
];

/// When a parameter may get the value of the last start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// The fallback is allowed even if the value is only suspected of preventing the start.
    Allowed,
    /// Only if this value is shown to prevent the start. It is a protection, but no client has had it.
    IfCause,
    Never,
}

pub fn is_tls(name: &str) -> bool {
    name.starts_with("ssl")
}

pub fn is_protection(name: &str) -> bool {
    is_tls(name) || NAMES.contains(&name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// `is_start_only`: no reload can have put the value in force. `has_served_tls`: this member has offered TLS before.
pub fn fallback_for(name: &str, is_start_only: bool, has_served_tls: bool) -> Fallback {
    let is_harmless = if is_tls(name) {
        // With its earlier certificate the server still has TLS.
        !has_served_tls || ["ssl_cert_file", "ssl_key_file"].contains(&name)
    } else if is_protection(name) {
        is_start_only
    } else {
        return Fallback::Allowed;
    };
    if is_harmless { Fallback::IfCause } else { Fallback::Never }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protection_that_may_have_been_in_force_stays() {
        for (name, is_start_only, has_served_tls, expected) in [
            ("huge_pages", true, true, Fallback::Allowed),
            ("log_directory", false, true, Fallback::Allowed),
            ("ssl", false, true, Fallback::Never),
            ("ssl_crl_file", false, true, Fallback::Never),
            ("ssl_cert_file", false, true, Fallback::IfCause),
            ("ssl", false, false, Fallback::IfCause),
            ("synchronous_commit", false, false, Fallback::Never),
            ("password_encryption", false, false, Fallback::Never),
            ("pgaudit.log", false, false, Fallback::Never),
            ("shared_preload_libraries", true, false, Fallback::IfCause),
        ] {
            assert_eq!(fallback_for(name, is_start_only, has_served_tls), expected, "{name}");
        }
    }
}
