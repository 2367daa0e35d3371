//! Address of the API server, and credentials for it: a service account's files, or a kubeconfig.

use futures::FutureExt;
use hathi_dcs::sections::{KubernetesSection, ServiceAccount};
use hathi_dcs::with_causes;
use hathi_tls::{HttpsConnector, TlsClient, Verify};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use kube::client::ConfigExt;
use kube::config::{AuthInfo, KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use openssl::x509::X509;
use openssl::x509::store::X509StoreBuilder;
use std::env;
use std::path::{Path, PathBuf};
use tower::{BoxError, ServiceBuilder};

/// Directory that Kubernetes mounts into every Pod with a service account.
const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Patroni's default context, for trying out on a laptop.
const DEFAULT_CONTEXT: &str = "kind-kind";

/// The address of the API server, and the credentials in force.
pub(crate) struct Credentials {
    pub config: Config,
    /// `None`: a program of the kubeconfig issues the certificate, and is asked for each client.
    tls: Option<TlsClient>,
}

impl Credentials {
    /// Reads the files, and blocks on them.
    ///
    /// # Errors
    /// One line: what is missing, and what to do.
    pub fn read(section: &KubernetesSection) -> Result<Self, String> {
        let config = resolve(section)?;
        let tls = config.auth_info.exec.is_none().then(|| tls_client(&config)).transpose();
        Ok(Self { tls: tls.map_err(|why| with_causes(&*why))?, config })
    }
}

/// Returns the files from which the credentials are read. Blocks on the kubeconfig, which names some of them.
pub fn credential_files(config: &KubernetesSection) -> Vec<PathBuf> {
    if let Some(account) = service_account(config) {
        return vec![account.token_file, account.cacert];
    }
    let mut files: Vec<PathBuf> = match env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        Some(list) => env::split_paths(&list).collect(),
        None => env::home_dir().map(|home| home.join(".kube/config")).into_iter().collect(),
    };
    let Kubeconfig { clusters, auth_infos, .. } = Kubeconfig::read().unwrap_or_default();
    let authorities = clusters.into_iter().map(|named| named.cluster?.certificate_authority);
    let users = auth_infos.into_iter().filter_map(|named| named.auth_info);
    let of_users =
        users.flat_map(|user| [user.client_certificate, user.client_key, user.token_file]);
    files.extend(authorities.chain(of_users).flatten().map(PathBuf::from));
    files
}

fn resolve(section: &KubernetesSection) -> Result<Config, String> {
    match service_account(section) {
        Some(account) => account_config(&account.url, &account.token_file, &account.cacert),
        None => kubeconfig(section.context.as_deref()),
    }
}

/// Returns the service account, if there is one.
fn service_account(section: &KubernetesSection) -> Option<ServiceAccount> {
    section.account.clone().or_else(|| {
        let dir = Path::new(SERVICE_ACCOUNT_DIR);
        let cacert = section.cacert.clone().unwrap_or_else(|| dir.join("ca.crt"));
        Some(ServiceAccount { url: service_url()?, token_file: dir.join("token"), cacert })
    })
}

/// Returns the URL of the service in front of the API servers, if this is a Pod with a service account.
fn service_url() -> Option<String> {
    let host = env::var("KUBERNETES_SERVICE_HOST").ok().filter(|host| !host.is_empty())?;
    let port = env::var("KUBERNETES_SERVICE_PORT_HTTPS")
        .or_else(|_| env::var("KUBERNETES_SERVICE_PORT"))
        .ok()
        .filter(|port| !port.is_empty())?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Path::new(SERVICE_ACCOUNT_DIR).join("token").exists().then(|| format!("https://{host}:{port}"))
}

fn account_config(url: &str, token: &Path, cacert: &Path) -> Result<Config, String> {
    let uri = url.parse().map_err(|why| format!("{url:?} is not a URL: {why}"))?;
    let mut config = Config::new(uri);
    config.root_cert = Some(certificates(cacert)?);
    if let Err(why) = std::fs::metadata(token) {
        return Err(format!("the service account's token {}: {why}", token.display()));
    }
    config.auth_info =
        AuthInfo { token_file: Some(token.to_string_lossy().into_owned()), ..AuthInfo::default() };
    Ok(config)
}

fn certificates(path: &Path) -> Result<Vec<Vec<u8>>, String> {
    let all = hathi_tls::certificates(path).map_err(|why| format!("{}: {why}", path.display()))?;
    all.iter().map(|one| one.to_der().map_err(|why| why.to_string())).collect()
}

/// Makes the client of the API server that `server` names, without retries. It trusts only the authorities of the
/// cluster, which kube's own client does not promise.
///
/// # Errors
/// One line about the file or the setting that cannot be used.
pub(crate) fn client(server: &Config, credentials: &Credentials) -> Result<Client, String> {
    let mut config = server.clone();
    config.auth_info = credentials.config.auth_info.clone();
    if let Some(proxy) = &config.proxy_url {
        let host = proxy.host().unwrap_or_default();
        return Err(format!("the proxy {host} is not supported; add the API server to NO_PROXY"));
    }
    let mut tcp = HttpConnector::new();
    tcp.set_connect_timeout(config.connect_timeout);
    let tls = credentials.tls.clone().map_or_else(|| tls_client(&credentials.config), Ok);
    let mut connector = HttpsConnector::new(tcp, tls.map_err(|why| with_causes(&*why))?);
    if let (Some(name), Some("https")) = (&config.tls_server_name, config.cluster_url.scheme_str())
    {
        connector = connector.with_server_name(name);
    }
    let http = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build(connector);
    let described = |why: kube::Error| with_causes(&why);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer().map_err(described)?)
        .layer(config.extra_headers_layer().map_err(described)?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, &config.default_namespace))
}

fn tls_client(config: &Config) -> Result<TlsClient, Box<dyn std::error::Error>> {
    let verify = if config.accept_invalid_certs { Verify::Nothing } else { Verify::Name };
    let AuthInfo { client_certificate, client_certificate_data, exec, .. } = &config.auth_info;
    let has_certificate =
        client_certificate.is_some() || client_certificate_data.is_some() || exec.is_some();
    let Some(authorities) = &config.root_cert else {
        let of_system = config.openssl_ssl_connector_builder()?.build().into_context();
        return Ok(TlsClient::from_context(of_system, verify));
    };
    let mut store = X509StoreBuilder::new()?;
    authorities.iter().try_for_each(|der| store.add_cert(X509::from_der(der)?))?;
    // Only kube can get a certificate from each place that a kubeconfig may name. But it first reads the system's
    // authorities, which blocks for a tenth of a second.
    let context = if has_certificate {
        let mut context = config.openssl_ssl_connector_builder()?;
        context.set_cert_store(store.build());
        context.build().into_context()
    } else {
        let mut context = hathi_tls::new_context()?;
        context.set_cert_store(store.build());
        context.build()
    };
    Ok(TlsClient::from_context(context, verify))
}

fn kubeconfig(context: Option<&str>) -> Result<Config, String> {
    let path = env::var("KUBECONFIG").unwrap_or_else(|_| "~/.kube/config".to_owned());
    let hint = "no Pod with a service account (KUBERNETES_SERVICE_HOST and its token), and";
    let read = match Kubeconfig::from_env() {
        Ok(Some(file)) => Ok(file),
        Ok(None) => Kubeconfig::read(),
        Err(why) => Err(why),
    };
    let file = read.map_err(|why| {
        format!("{hint} the kubeconfig {path} cannot be read: {}", with_causes(&why))
    })?;
    let context_name = context.map(str::to_owned).or_else(|| {
        let has_default = file.contexts.iter().any(|known| known.name == DEFAULT_CONTEXT);
        (has_default || file.current_context.is_none()).then(|| DEFAULT_CONTEXT.to_owned())
    });
    let options = KubeConfigOptions { context: context_name, ..KubeConfigOptions::default() };
    // The function is async only in name: it blocks on the files, and waits for nothing.
    let config = Config::from_custom_kubeconfig(file, &options).now_or_never();
    let config = config.ok_or_else(|| format!("the kubeconfig {path} was not read at once"))?;
    config.map_err(|why| {
        let context_name = options.context.as_deref().unwrap_or("its current one");
        format!(
            "{hint} the kubeconfig {path} cannot be used with context {context_name}: {}",
            with_causes(&why)
        )
    })
}

/// Returns host and port of the API server that a client connects to first. `None`: a proxy stands before it, or there
/// is no usable access.
pub fn server_address(config: &KubernetesSection) -> Option<(String, u16)> {
    let config = resolve(config).ok().filter(|config| config.proxy_url.is_none())?;
    let default_port = if config.cluster_url.scheme_str() == Some("http") { 80 } else { 443 };
    Some((server_name(&config)?, config.cluster_url.port_u16().unwrap_or(default_port)))
}

/// The host that a server's certificate must name, also if the server is reached by another address.
pub(crate) fn server_name(config: &Config) -> Option<String> {
    let host = config.cluster_url.host()?;
    Some(host.trim_start_matches('[').trim_end_matches(']').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_is_named() {
        let dir = tempfile::tempdir().expect("a directory");
        let account = Some(ServiceAccount {
            url: "https://127.0.0.1:1".into(),
            token_file: dir.path().join("token"),
            cacert: dir.path().join("ca.crt"),
        });
        let section = KubernetesSection { account, ..KubernetesSection::default() };
        let why = resolve(&section).expect_err("nothing is there");
        assert!(why.contains("ca.crt"), "{why}");
        std::fs::write(dir.path().join("ca.crt"), "nothing").expect("written");
        let why = resolve(&section).expect_err("no certificate");
        assert!(why.contains("ca.crt: there is no certificate"), "{why}");
    }
}
