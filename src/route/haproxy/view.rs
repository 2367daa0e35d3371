//! What HAProxy says about itself and its servers.

use std::net::IpAddr;

/// The commands whose answers [`HaproxyView::parse`] reads, for these backends.
pub fn show_commands<'a>(backends: impl Iterator<Item = &'a String>) -> Vec<String> {
    let servers = backends.map(|backend| format!("show servers state {backend}"));
    ["show info".to_owned()].into_iter().chain(servers).collect()
}

/// One HAProxy at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HaproxyView {
    /// Differs after a reload or a restart. The number alone may be the same again in a container.
    pub process: Process,
    /// The servers of the backends that were asked for.
    pub servers: Vec<BackendServer>,
}

/// One process of HAProxy: its number, and when it was started, in seconds of its machine's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Process {
    pid: String,
    started: String,
}

/// One server of one backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendServer {
    pub backend: String,
    pub name: String,
    /// `None`: a Unix socket, or a name that is not resolved yet.
    pub address: Option<IpAddr>,
    /// The name that stands in the configuration in place of an address.
    pub host: Option<String>,
    pub port: u16,
    /// New connections may go there.
    pub is_up: bool,
    pub control: Control,
}

/// The component that decides whether a server is up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// Its health check, which also corrects what the router says.
    Check,
    /// The router leaves the server alone: it is in maintenance, or has no check that would correct the router.
    Other,
    /// A spare server: configured with `disabled` and without an address.
    Spare,
    /// A spare server that the router, this one or an earlier one, gave to a member.
    AssignedSpare,
}

// Bits of `srv_admin_state`.
/// In maintenance by a command.
const FORCED_MAINTENANCE: u32 = 0x01;
/// Configured with `disabled`. HAProxy keeps this bit when the server is enabled later.
const CONFIGURED_DISABLED: u32 = 0x04;
/// The name was changed by a command.
const NAME_CHANGED: u32 = 0x40;

// Bits of `srv_check_state`.
const CHECK_CONFIGURED: u32 = 0x02;
const CHECK_ENABLED: u32 = 0x04;

impl HaproxyView {
    /// Reads the answers to [`show_commands`].
    ///
    /// # Errors
    /// HAProxy refuses, or a backend does not exist: its own words.
    pub fn parse(response: &str) -> Result<Self, String> {
        let mut view = Self::default();
        let mut columns: Vec<&str> = Vec::new();
        for line in response.lines().map(str::trim).filter(|line| !line.is_empty()) {
            if let Some(header) = line.strip_prefix("# be_id") {
                columns = ["be_id"].into_iter().chain(header.split_whitespace()).collect();
            } else if let Some(pid) = line.strip_prefix("Pid: ") {
                pid.clone_into(&mut view.process.pid);
            } else if let Some(started) = line.strip_prefix("Start_time_sec: ") {
                started.clone_into(&mut view.process.started);
            } else if line.starts_with("Can't find") || line.starts_with("Permission denied") {
                return Err(line.to_owned());
            } else if !columns.is_empty() && line != "1" {
                // "1" is the version of the format, in a line of its own.
                let server = BackendServer::parse(&columns, line);
                view.servers.push(server.ok_or_else(|| format!("unexpected: {line}"))?);
            }
        }
        if view.process.pid.is_empty() {
            Err(format!("unexpected: {}", response.lines().next().unwrap_or("nothing")))
        } else {
            Ok(view)
        }
    }
}

impl BackendServer {
    fn parse(columns: &[&str], line: &str) -> Option<Self> {
        let values: Vec<&str> = line.split_whitespace().collect();
        let column = |name: &str| {
            let index = columns.iter().position(|column| *column == name)?;
            values.get(index).copied()
        };
        let number = |name: &str| column(name)?.parse::<u32>().ok();
        let address = column("srv_addr")?.parse::<IpAddr>().ok();
        let (admin, check) = (number("srv_admin_state")?, number("srv_check_state")?);
        let is_checked =
            check & (CHECK_CONFIGURED | CHECK_ENABLED) == CHECK_CONFIGURED | CHECK_ENABLED;
        let has_address = address.is_some_and(|address| !address.is_unspecified());
        let control = match admin & !NAME_CHANGED {
            0 if is_checked => Control::Check,
            CONFIGURED_DISABLED if is_checked && has_address => Control::AssignedSpare,
            state
                if state == CONFIGURED_DISABLED | FORCED_MAINTENANCE
                    && is_checked
                    && !has_address =>
            {
                Control::Spare
            }
            _ => Control::Other,
        };
        Some(Self {
            backend: column("be_name")?.to_owned(),
            name: column("srv_name")?.to_owned(),
            address: address.filter(|_| has_address),
            host: column("srv_fqdn").filter(|host| *host != "-").map(str::to_owned),
            port: u16::try_from(number("srv_port")?).ok()?,
            is_up: number("srv_op_state")? != 0,
            control,
        })
    }

    /// True if the router may say whether the server is up.
    pub fn is_managed(&self) -> bool {
        match self.control {
            Control::Check | Control::AssignedSpare => true,
            Control::Other | Control::Spare => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer of HAProxy 2.6.12, shortened.
    const ANSWER: &str = "Name: HAProxy\nVersion: 2.6.12-1+deb12u4\nPid: 3716\nStart_time_sec: 1797928614\n\n
1
# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state srv_agent_state bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord srv_use_ssl srv_check_port srv_check_addr srv_agent_addr srv_agent_port
2 writes 1 n1 127.0.0.1 2 0 1 1 1 15 3 4 6 0 0 0 localhost 21101 - 0 21201 - - 21201
2 writes 2 n2 ::1 0 0 1 1 1 17 2 0 7 0 0 0 - 21102 - 0 21202 - - 21202
2 writes 3 unchecked 127.0.0.1 2 0 1 1 1 1 0 2 0 0 0 0 - 21103 - 0 0 - - 0
2 writes 4 maintained 127.0.0.1 0 1 1 1 1 1 0 0 14 0 0 0 - 21103 - 0 0 - - 0
2 writes 5 socket - 2 0 1 1 1 1 0 2 6 0 0 0 - 0 - 0 5 - - 5
2 writes 6 spare1 0.0.0.0 0 5 1 1 9 1 0 0 14 0 0 0 - 5432 - 0 8008 - - 8008
2 writes 7 spare2 10.0.0.4 2 4 1 1 9 1 0 0 6 0 0 0 - 5432 - 0 8008 - - 8008
2 writes 8 disabled 10.0.0.5 0 5 1 1 9 1 0 0 14 0 0 0 - 5432 - 0 8008 - - 8008

";

    #[test]
    fn servers_and_their_control() {
        let view = HaproxyView::parse(ANSWER).unwrap();
        let expected = Process { pid: "3716".into(), started: "1797928614".into() };
        assert_eq!(view.process, expected);
        let actual: Vec<_> =
            view.servers.iter().map(|s| (s.name.as_str(), s.is_up, s.control)).collect();
        let expected = [
            ("n1", true, Control::Check),
            ("n2", false, Control::Check),
            ("unchecked", true, Control::Other),
            ("maintained", false, Control::Other),
            ("socket", true, Control::Check),
            ("spare1", false, Control::Spare),
            ("spare2", true, Control::AssignedSpare),
            ("disabled", false, Control::Other),
        ];
        assert_eq!(actual, expected);
        assert_eq!(view.servers[0].host.as_deref(), Some("localhost"));
        assert_eq!((view.servers[1].address, view.servers[1].port), ("::1".parse().ok(), 21102));
        assert_eq!((view.servers[4].address, view.servers[5].address), (None, None));
    }

    #[test]
    fn refusals_are_told_in_haproxys_words() {
        for (response, expected) in [
            ("Pid: 1\n\nCan't find backend.\n\n", "Can't find backend."),
            ("Permission denied\n\n", "Permission denied"),
            ("", "unexpected: nothing"),
            ("hello\n", "unexpected: hello"),
            ("Pid: 1\n1\n# be_id be_name\n2 writes\n", "unexpected: 2 writes"),
        ] {
            assert_eq!(HaproxyView::parse(response).unwrap_err(), expected);
        }
    }
}
