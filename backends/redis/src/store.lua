-- All operations of the store. ARGV[1] is the operation, KEYS[1] the cluster's prefix. A record is a hash: v
-- is the value, r the revision of its last write, l the lease to which it is bound, w the call that wrote it.
-- The lock also has s, the time on its owner's clock at which the newest request was sent.
local P, op = KEYS[1], ARGV[1]
-- S is the prefix of the scope, and G the Citus group, if there is one. The set S:groups lists the groups.
local S, G = string.match(P, '^(.*})/?(%d*)$')
local function get(name, prefix)
  local e = redis.call('HMGET', (prefix or P) .. '/' .. name, 'v', 'r', 'l', 'w')
  if not e[1] then return nil end
  return { v = e[1], r = e[2], l = e[3], w = e[4] }
end
local function said(r)
  redis.call('PUBLISH', P .. ':changed', r)
  return r
end
local function put(name, value, lease, ttl, call)
  local r, key = redis.call('INCR', P .. ':rev'), P .. '/' .. name
  redis.call('HSET', key, 'v', value, 'r', r, 'l', lease, 'w', call)
  redis.call('SADD', P .. ':keys', name)
  if G ~= '' then redis.call('SADD', S .. ':groups', G) end
  if ttl > 0 then redis.call('PEXPIRE', key, ttl) else redis.call('PERSIST', key) end
  return said(r)
end
local function del(name)
  redis.call('SREM', P .. ':keys', name)
  if redis.call('DEL', P .. '/' .. name) == 0 then return tonumber(redis.call('GET', P .. ':rev') or 0) end
  return said(redis.call('INCR', P .. ':rev'))
end
local function met(e, expect)
  if expect == 'any' then return true end
  if expect == 'absent' then return e == nil end
  return e ~= nil and e.r == expect
end
-- Answers: {1, revision}: done. {0, value, revision}: the condition was not met. {2}: there is no such
-- record.
local function refused(e)
  if e == nil then return { 2 } end
  return { 0, e.v, tonumber(e.r) }
end

if op == 'load' and ARGV[2] == 'scan' then
  -- One page of the search for clusters: the next cursor, and then the keys.
  local page = redis.call('SCAN', ARGV[3], 'MATCH', '{*}*:keys', 'COUNT', 1000)
  table.insert(page[2], 1, page[1])
  return page[2]
elseif op == 'load' then
  local all = { tonumber(redis.call('GET', P .. ':rev') or 0) }
  local function add(prefix, head)
    for _, name in ipairs(redis.call('SMEMBERS', prefix .. ':keys')) do
      local e = get(name, prefix)
      if e then
        local left = redis.call('PTTL', prefix .. '/' .. name)
        for _, part in ipairs({ head .. name, e.v, tonumber(e.r), e.l, left }) do all[#all + 1] = part end
      end
    end
  end
  -- With a group or 'all' as the argument, each name begins with its group: 1/leader.
  local wanted = ARGV[2]
  if wanted == nil then
    add(P, '')
  else
    for _, group in ipairs(redis.call('SMEMBERS', S .. ':groups')) do
      if wanted == 'all' or wanted == group then add(S .. '/' .. group, group .. '/') end
    end
  end
  return all
elseif op == 'set' then
  local name, value, expect, call = ARGV[2], ARGV[3], ARGV[4], ARGV[5]
  local e = get(name)
  -- An earlier attempt of the same call wrote this record.
  if e and e.w == call then return { 1, tonumber(e.r) } end
  if not met(e, expect) then return refused(e) end
  return { 1, put(name, value, '', 0, call) }
elseif op == 'member' then
  local name, value, lease, ttl = ARGV[2], ARGV[3], ARGV[4], tonumber(ARGV[5])
  local e = get(name)
  if e and e.v == value and e.l == lease then
    redis.call('PEXPIRE', P .. '/' .. name, ttl)
    return { 1, tonumber(e.r) }
  end
  return { 1, put(name, value, lease, ttl, '') }
elseif op == 'delete' then
  local name, expect = ARGV[2], ARGV[3]
  local e = get(name)
  if not met(e, expect) then return refused(e) end
  return { 1, del(name) }
elseif op == 'begin' then
  local call, e = ARGV[2], get('initialize')
  if e and e.w == call then return { 1, tonumber(e.r) } end
  if e then return refused(e) end
  return { 1, put('initialize', '', '', 0, call) }
elseif op == 'lock' then
  -- create: the lock may be created if it is missing. renew: a lock with this member's name may be bound
  -- again. force: the lock may be taken from any owner.
  local me, lease, ttl = ARGV[2], ARGV[3], tonumber(ARGV[4])
  local create, renew, force = ARGV[5] == '1', ARGV[6] == '1', ARGV[7] == '1'
  local e, key, sent = get('leader'), P .. '/leader', ARGV[8]
  if e and e.l == lease and e.v == me then
    -- A request that a later one has overtaken may carry a shorter ttl than the owner counts on.
    if tonumber(sent) >= tonumber(redis.call('HGET', key, 's') or 0) then
      redis.call('HSET', key, 's', sent)
      redis.call('PEXPIRE', key, ttl)
    elseif ttl > redis.call('PTTL', key) then
      redis.call('PEXPIRE', key, ttl)
    end
    return { 1, tonumber(e.r) }
  end
  if e == nil and not create then return { 2 } end
  if e and not force and not (renew and e.v == me) then return refused(e) end
  redis.call('HSET', key, 's', sent)
  return { 1, put('leader', me, lease, ttl, '') }
elseif op == 'rewrite' then
  local me, lease, e = ARGV[2], ARGV[3], get('leader')
  if e == nil or e.v ~= me or e.l ~= lease then return refused(e) end
  return { 1, put('leader', me, lease, math.max(redis.call('PTTL', P .. '/leader'), 1), '') }
elseif op == 'release' then
  local me, has, status = ARGV[2], ARGV[3] == '1', ARGV[4]
  local e = get('leader')
  if e == nil or e.v ~= me then return refused(e) end
  if has then put('status', status, '', 0, '') end
  return { 1, del('leader') }
elseif op == 'wipe' then
  for _, name in ipairs(redis.call('SMEMBERS', P .. ':keys')) do redis.call('DEL', P .. '/' .. name) end
  redis.call('DEL', P .. ':keys')
  if G ~= '' then redis.call('SREM', S .. ':groups', G) end
  return { 1, said(redis.call('INCR', P .. ':rev')) }
end
return redis.error_reply('no operation ' .. op)
