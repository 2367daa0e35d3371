"""Tells what the installed Patroni makes of configurations; patroni_peer.rs runs it.

It reads a JSON list of documents, and prints the values in force for each, and the keys of Patroni's validator.
The objects are Patroni's own. Only what would open a connection, start a thread or run a program is replaced.
"""

import base64
import json
import logging
import os
import shlex
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import yaml
from patroni import global_config, validator
from patroni.api import RestApiServer
from patroni.config import Config
from patroni.dcs import Cluster, ClusterConfig, Member, consul, etcd, get_dcs, kubernetes, zookeeper
from patroni.log import PatroniLogger
from patroni.postgresql import Postgresql
from patroni.postgresql.config import ConfigHandler
from patroni.postgresql.misc import PostgresqlRole
from patroni.postgresql.mpp import get_mpp
from patroni.postgresql.rewind import Rewind
from patroni.request import PatroniRequest
from patroni.tags import Tags
from patroni.utils import parse_bool, uri
from patroni.watchdog.base import WatchdogConfig


class Connected(Exception):
    """Ends the making of an etcd store as soon as its client exists."""


def cut_off_the_world():
    logging.disable()
    # These two only save time: the same parser in C, and no walk over the loggers of all libraries.
    yaml.SafeLoader = getattr(yaml, 'CSafeLoader', yaml.SafeLoader)
    PatroniLogger.update_loggers = lambda *_: None
    sys.modules['patroni.postgresql.slots'].SlotsAdvanceThread = lambda _: None
    sys.modules['patroni.postgresql'].CallbackExecutor = lambda: None
    Postgresql.get_major_version = lambda _: 160000
    ConfigHandler.check_directories = lambda _: None
    ConfigHandler.write_pgpass = lambda *_: {}

    def listen(server, address, tls):
        server._RestApiServer__listen, server._RestApiServer__ssl_options = address, tls
        server._RestApiServer__protocol = 'https' if tls.get('certfile') else 'http'
    RestApiServer._RestApiServer__initialize = listen

    def connect(store, section, _class, original=etcd.AbstractEtcd.get_etcd_client):
        store.client = original(store, section, etcd.EtcdClient)
        raise Connected(store)
    etcd.AbstractEtcd.get_etcd_client = connect
    etcd.DnsCachingResolver = lambda: None
    client = etcd.AbstractEtcdClientWithFailover
    client.machines = ['any']
    client._load_machines_cache = lambda _: None
    client._get_machines_cache_from_dns = lambda self, *address: [uri(self.protocol, address)]
    client._get_machines_cache_from_srv = lambda _, domain, suffix: [domain, suffix]
    consul.Consul.create_session = lambda _: None
    zookeeper.PatroniKazooClient = lambda hosts, **options: SimpleNamespace(
        hosts=hosts, options=options, _connection=SimpleNamespace(_connect=None), start=lambda: None)
    kubernetes.k8s_config, kubernetes.ObjectCache = Mock(), Mock()
    kubernetes.k8s_client.ApiClient = lambda bypass: MagicMock(bypass=bypass)


def text(value):
    return None if value in (None, '') else str(value)


def store(config):
    try:
        dcs = get_dcs(config)
    except Connected as stop:
        dcs = stop.args[0]
    found = {'kind': type(dcs).__name__.lower(), 'prefix': '/' + dcs.client_path('').lstrip('/')}
    if isinstance(dcs, etcd.AbstractEtcd):
        client, pool = dcs.client, dcs.client.http.connection_pool_kw
        found.update(servers=client._get_machines_cache_from_config(), use_proxies=bool(client._use_proxies),
                     login=[text(client.username), text(client.password)],
                     files=[pool.get(name) for name in ('ca_certs', 'cert_file', 'key_file')])
    elif isinstance(dcs, consul.Consul):
        client, pool = dcs._client, dcs._client.http.http.connection_pool_kw
        found.update(servers=[client.http.base_uri], token=text(client.http.token), dc=client.dc,
                     consistency=client.consistency, verify=bool(pool['cert_reqs']),
                     files=[pool.get(name) for name in ('ca_certs', 'cert_file', 'key_file')],
                     checks=dcs._Consul__session_checks,
                     service=[dcs._service_tags, dcs._service_check_interval] if dcs._register_service else None)
    elif isinstance(dcs, zookeeper.ZooKeeper):
        options = dcs._client.options
        tls = [bool(options.get('verify_certs', True))] + [options.get(name) for name in ('ca', 'certfile', 'keyfile')]
        found.update(servers=[host.strip() for host in dcs._client.hosts.split(',')], auth_data=options['auth_data'],
                     tls=tls if options.get('use_ssl') else None)
    else:
        del found['prefix']
        ports = [port.to_dict() for port in dcs._Kubernetes__ports]
        found.update(namespace=dcs._namespace, labels={name: str(value) for name, value in dcs._labels.items()},
                     role=[dcs._role_label, dcs._leader_label_value, dcs._follower_label_value,
                           dcs._standby_leader_label_value, text(dcs._tmp_role_label)],
                     bootstrap_labels=dcs._bootstrap_labels, use_endpoints=dcs._api.use_endpoints,
                     bypass=bool(dcs._api._api_client.bypass), ports=[[it.get('name'), it['port']] for it in ports],
                     codes=sorted(dcs._api._retriable_http_codes - dcs._api._DEFAULT_RETRIABLE_HTTP_CODES))
    return found


def rest(config):
    server = object.__new__(RestApiServer)
    server.patroni = SimpleNamespace(version='any')
    server._RestApiServer__listen, server._RestApiServer__started = None, False
    server.reload_config(config['restapi'])

    def private(name):
        return getattr(server, '_RestApiServer__' + name)

    def login(encoded):
        return base64.b64decode(encoded).decode() if encoded else None
    tls, access, client = private('ssl_options'), private('access_policy'), PatroniRequest(config)._pool
    return {
        'url': server.connection_string, 'login': login(access.auth_key),
        'allowlist': [str(network) for network in access.allowlist],
        'allow_members': access.allowlist_include_members,
        'files': [text(tls.get(name)) for name in ('cafile', 'certfile', 'keyfile')],
        'verify_client': tls.get('verify_client') or 'none',
        'headers': {name: str(value) for name, value in server.http_extra_headers.items()},
        'server_tokens': {'': 'original', 'Patroni': 'productonly'}.get(server.server_header, 'minimal'),
        'client_login': login(client.headers.get('authorization', ' ').split(' ')[1]),
        'client_files': [client.connection_pool_kw.get(name) for name in ('ca_certs', 'cert_file')],
        'insecure': client.connection_pool_kw['cert_reqs'] == 'CERT_NONE',
    }


class OwnTags(Tags):
    tags = None

    def __init__(self, config):
        self.tags = self._filter_tags(config.get('tags', {}))


def tags(config):
    own = OwnTags(config)
    flags = ('nofailover', 'nosync', 'nostream', 'clonefrom', 'noloadbalance')
    return {**{name: bool(getattr(own, name)) for name in flags}, 'replicatefrom': text(own.replicatefrom),
            'failover_priority': 0 if own.nofailover else own.failover_priority,
            'sync_priority': 0 if own.nosync else own.sync_priority}


def log(config):
    logger = PatroniLogger()
    logger.reload_config(config.get('log', {}))
    handler = logger.log_handler
    rotates = getattr(handler, 'maxBytes', 0) > 0 and handler.backupCount > 0
    found = {'level': min(max(logging.getLogger().level, logging.DEBUG), logging.ERROR),
             'rotation': [handler.maxBytes, handler.backupCount] if rotates else None}
    logging.getLogger().handlers.clear()
    handler.close()
    return found


def watchdog(config):
    found = WatchdogConfig(config)
    return {'mode': found.mode, 'safety_margin': found.safety_margin, 'device': found.get_impl().device}


def cluster(config):
    of = global_config
    mode = ('quorum' if of.is_quorum_commit_mode else 'priority') if of.is_synchronous_mode else 'off'
    standby = of.get_standby_cluster_config() if of.is_standby_cluster else None
    # No time and no lag is below zero, so a negative limit works as zero does.
    limits = ('maximum_lag_on_failover', 'primary_start_timeout', 'primary_stop_timeout', 'member_slots_ttl',
              'max_timelines_history', 'maximum_lag_on_syncnode')
    return {
        **{name: max(getattr(of, name), 0) for name in limits},
        **{name: of.check_mode(name) for name in ('pause', 'failsafe_mode', 'check_timeline')},
        'timing': [config[name] for name in ('ttl', 'loop_wait', 'retry_timeout')],
        'synchronous_mode': mode, 'strict': of.is_synchronous_mode_strict, 'node_count': of.synchronous_node_count,
        'use_slots': of.use_slots,
        'standby': standby and [text(standby.get(name)) for name in (
            'host', 'port', 'restore_command', 'primary_slot_name', 'recovery_min_apply_delay')],
    }


def slots(server, view):
    wanted = view.get_replication_slots(server, Member(0, server.name, 0, {}), role=PostgresqlRole.PRIMARY)
    handler = server.slots_handler
    handler._replication_slots = {'p': {'type': 'physical'}, 'l': {'type': 'logical', 'database': 'd', 'plugin': 'x'}}
    return {'permanent': {name: [slot['database'], slot['plugin']] if slot['type'] == 'logical' else []
                          for name, slot in wanted.items()},
            'ignored': [name for name in ('p', 'l') if handler.ignore_replication_slot(view, name)]}


def copies(server):
    """Lets every method of making a standby fail, and returns what was tried."""
    tried, agents = [], ('--scope=', '--role=', '--datadir=', '--connstring=')

    def run(words, **_):
        tried.append([word for word in words if not word.startswith(agents)])
        return 1
    server.cancellable.call = run
    server.bootstrap.basebackup = lambda _url, _env, options: run(
        ['basebackup'] + server.bootstrap.process_user_options('', options, (), lambda _: None))
    server.bootstrap.create_replica(Member(0, 'other', 0, {'conn_url': 'postgres://other:5432/postgres'}))
    return tried


def postgresql(server):
    handler = server.config
    lines = {name: [line for line in handler.get(name) or [] if isinstance(line, str)] for name in ('pg_hba', 'pg_ident')}
    users = {'superuser': handler.superuser, 'replication': handler.replication, 'rewind': handler.rewind_credentials}
    recovery = {name.lower(): str(value) for name, value in (handler.get('recovery_conf') or {}).items()}
    parameters = {name.lower(): str(value) for name, value in handler._server_parameters.items()
                  if value is not None and name not in handler._RECOVERY_PARAMETERS}
    for name in ('hot_standby', 'wal_log_hints', 'track_commit_timestamp'):
        parameters[name] = 'on' if parse_bool(parameters[name]) else 'off'
    parameters['wal_level'] = parameters['wal_level'].lower()
    methods = [name for name in server.create_replica_methods if name != 'basebackup']
    return {
        **lines, 'parameters': parameters, 'recovery': recovery,
        **{name: {key: str(value) for key, value in user.items() if text(value)} for name, user in users.items()},
        **{name: bool(handler.get(name)) for name in (
            'use_unix_socket', 'use_unix_socket_repl', 'remove_data_directory_on_rewind_failure',
            'remove_data_directory_on_diverged_timelines')},
        **{name: text(handler.get(name) or None) for name in ('pre_promote', 'before_stop', 'custom_conf', 'krbsrvname')},
        'name': server.name, 'url': server.connection_string, 'proxy_url': server.proxy_url,
        'files': [server.data_dir, handler._postgresql_conf, handler._pgpass], 'program': server.pgcommand('postgres'),
        'use_pg_rewind': Rewind(server).enabled, 'callbacks': {name: it for name, it in server.callback.items() if it},
        'copies': copies(server),
        'keep_data': [name for name in methods if server.replica_method_options(name).get('keep_data')],
        'no_leader': list(filter(server.replica_method_can_work_without_replication_connection, methods)),
    }


def bootstrap(config, server):
    """Lets the bootstrap fail, and returns its command."""
    tried = []
    server.initdb = lambda *options: tried.extend(['initdb', *options])
    server.cancellable.call = lambda words: tried.extend(words) or 1
    section = config['bootstrap']
    server.bootstrap.bootstrap(section)
    after = section.get('post_bootstrap') or section.get('post_init')
    return {'command': [word for word in tried if not word.startswith(('--username=', '--pwfile='))],
            'after': after and shlex.split(after) or None}


def in_force(document):
    os.environ.clear()
    os.environ.update(document['environment'])
    config = Config(document['path'])
    dynamic = ClusterConfig.from_node(1, json.dumps(document['dynamic']))
    if dynamic.data and not config.set_dynamic_configuration(dynamic):
        raise ValueError('the dynamic configuration is refused')
    view = Cluster(*Cluster.empty()[:1], dynamic, *Cluster.empty()[2:9])
    global_config.update(view)
    server = Postgresql(config['postgresql'], get_mpp(config))
    return {'store': store(config), 'rest': rest(config), 'tags': tags(config), 'log': log(config),
            'watchdog': watchdog(config), 'cluster': cluster(config), 'slots': slots(server, view),
            'postgresql': postgresql(server), 'bootstrap': bootstrap(config, server)}


def schema_keys(rule, path=()):
    """Yields the path of each key that a rule of Patroni's validator names."""
    if isinstance(rule, validator.Or):
        for alternative in rule.args:
            yield from schema_keys(alternative, path)
    elif isinstance(rule, dict):
        for key, inner in rule.items():
            for name in getattr(key, 'args', None) or [getattr(key, 'name', key)]:
                yield path + (name,)
                yield from schema_keys(inner._schema[name] if isinstance(inner, validator.Case) else inner, path + (name,))


def answer(document):
    try:
        return in_force(document)
    except Exception as error:
        return {'refused': repr(error)}


cut_off_the_world()
json.dump({'answers': [answer(document) for document in json.load(sys.stdin)],
           'keys': list(schema_keys(validator.schema.validator))}, sys.stdout)
