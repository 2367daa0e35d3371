-- A stand-in for the extension citus: the tables and functions that an agent uses, with the rules that it must keep.
-- It distributes nothing, copies no metadata to the workers, and ends no session that is in its way.
SET LOCAL allow_system_table_mods = on;

CREATE TYPE noderole AS ENUM ('primary', 'secondary');

CREATE TABLE pg_dist_node (
    nodeid serial PRIMARY KEY,
    groupid int NOT NULL,
    nodename text NOT NULL,
    nodeport int NOT NULL,
    noderole noderole NOT NULL,
    nodecluster name NOT NULL,
    hasmetadata bool NOT NULL,
    metadatasynced bool NOT NULL,
    isactive bool NOT NULL DEFAULT true,
    UNIQUE (nodename, nodeport),
    -- Not a rule of Citus: hathi must give the server the deadline of each of its calls.
    CONSTRAINT has_time_limits CHECK (
        current_setting('application_name') <> 'hathi citus'
        OR '0' NOT IN (current_setting('statement_timeout'), current_setting('idle_in_transaction_session_timeout'))
    )
);
CREATE UNIQUE INDEX one_primary_in_a_group ON pg_dist_node (groupid) WHERE noderole = 'primary';

CREATE TABLE pg_dist_authinfo (nodeid int, rolename name, authinfo text, UNIQUE (rolename, nodeid));

CREATE FUNCTION citus_add_node(host text, port int, of_group int, as_role noderole, in_cluster name)
RETURNS int LANGUAGE sql AS $$
    INSERT INTO pg_dist_node (groupid, nodename, nodeport, noderole, nodecluster, hasmetadata, metadatasynced)
    VALUES (of_group, host, port, as_role, in_cluster, as_role = 'primary', as_role = 'primary')
    RETURNING nodeid
$$;

CREATE FUNCTION citus_set_coordinator_host(host text, port int, as_role noderole, in_cluster name)
RETURNS void LANGUAGE sql AS $$
    SELECT citus_add_node(host, port, 0, as_role, in_cluster)
$$;

-- The advisory lock of a group is the pause: the writers of the tests share it for each row that they send there.
CREATE FUNCTION citus_pause_node_within_txn(id int, force bool, cooldown int) RETURNS void LANGUAGE sql AS $$
    SELECT pg_advisory_xact_lock(groupid) FROM pg_dist_node WHERE nodeid = id AND noderole = 'primary'
$$;

-- Until its transaction ends, an update keeps all other rows from changing.
CREATE FUNCTION citus_update_node(id int, host text, port int, force bool, cooldown int)
RETURNS void LANGUAGE sql AS $$
    SELECT citus_pause_node_within_txn(id, force, cooldown);
    LOCK TABLE pg_dist_node IN EXCLUSIVE MODE;
    UPDATE pg_dist_node SET nodename = host, nodeport = port WHERE nodeid = id;
$$;

CREATE FUNCTION citus_remove_node(host text, port int) RETURNS void LANGUAGE sql AS $$
    DELETE FROM pg_dist_node WHERE nodename = host AND nodeport = port
$$;

-- A sequence counts the calls, because it shows them without a commit.
CREATE SEQUENCE citus_recoveries;

CREATE FUNCTION recover_prepared_transactions() RETURNS int LANGUAGE sql AS $$
    SELECT 0 * nextval('pg_catalog.citus_recoveries')::int
$$;

-- No server answers.
CREATE FUNCTION master_run_on_worker(hosts text[], ports int[], statements text[], is_parallel bool)
RETURNS TABLE (node_name text, node_port int, success bool, result text) LANGUAGE sql AS $$
    SELECT *, statements[1] = 'SELECT 1', '1' FROM unnest(hosts, ports)
$$;

CREATE TABLE pg_dist_transaction (groupid int, gid text);
