-- Commit: compare-and-set one VM's value and publish its wake-ups, atomically.
--
-- Invariant: a value changes only if its author has seen the current version, has a live session,
-- and has not settled since it sent the commit. No job is granted during a pause, or to a session
-- that has ended. The first state that applies decides, and only the last one writes the VM:
--
--   state          reply
--   author ended   {0}
--   settled        {-1, the session's settle number}
--   conflict       the VM's "version:value", or nil if it has none
--   no epoch       an error; only for a commit with flags
--   paused         {-2, the microseconds left}; only for an exclusive commit
--   probe          as for a conflict
--   woken ended    {index, ...} of the sessions to wake that have ended, counted from 1
--   no version     an error
--   accepted       the new version, or for a replicated commit
--                  {"made", the new version, the replication id, the number of replicas}
--
-- Values are opaque to this script. It runs on Redis 6.2 and later, and on Valkey.

-- `Layout.commit_args` builds the arguments. The keys of the sessions to wake follow these four.
local counter_key, vm_key, author_key, epoch_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local wake_keys = {}
for i = 5, #KEYS do
  wake_keys[#wake_keys + 1] = KEYS[i]
end
local expected = ARGV[1] -- a version, ABSENT or PROBE
local new_value = ARGV[2] -- ":" .. the value, or DELETE
local sent_number = ARGV[3] -- the settle number that the author knew when it sent the commit
local flags = ARGV[4]
local publish = ARGV[5] or 'PUBLISH' -- SPUBLISH in a cluster

local ABSENT, PROBE, DELETE = '0', '-1', ''
local exclusive = string.find(flags, 'x') -- the commit grants a job
local replicated = string.find(flags, 'r') -- the author will wait for the replicas
local transient = string.find(flags, 't') -- a full server may create the value

-- A session's key is "channel.suffix", and its value is "settle number:secret:ttl in ms:owner".
local CHANNEL_AND_SUFFIX = '^(.*)%.(%d+)$'

-- Step 1: decide. Each case reads only the keys that it needs, so that a refusal is cheap.

-- Author ended: other clients may already have taken over its jobs.
local author = redis.call('GET', author_key)
if not author then
  return {0}
end

-- Settled: the author has cancelled its commits in transit, and relies on what it has read since.
local stored_number = string.match(author, '^(%d+):')
if tonumber(stored_number) > tonumber(sent_number) then
  return {-1, tonumber(stored_number)}
end

-- Conflict: the author has not seen the current value, which may have another holder.
local stored = redis.call('GET', vm_key)
local is_current
if stored then
  -- Without the colon, version 12 would match version 123.
  is_current = string.sub(stored, 1, #expected + 1) == expected .. ':'
else
  is_current = expected == ABSENT
end
if not is_current and expected ~= PROBE then
  return stored
end

-- A plain commit needs no epoch, and `unpaused` is enough for a commit that is only exclusive.
local skips_epoch = flags == '' or (flags == 'x' and unpaused(epoch_key))
local epoch, epoch_error
if not skips_epoch then
  local ttl_ms = string.match(author, '^%d+:%w*:(%d+):')
  epoch, epoch_error = load_epoch(epoch_key, 1000 * ttl_ms, false) -- a missing key is lost data

  -- No epoch: the server cannot tell whether it has lost writes.
  if epoch_error then
    return epoch_error
  end

  -- Paused: the server may have lost a grant whose holder has not noticed yet; see epoch.lua.
  if exclusive and pause_left(epoch) > 0 then
    force_set(epoch_key, epoch_text(epoch)) -- otherwise each commit would start the pause again
    return {-2, pause_left(epoch)}
  end
end

-- Probe: the author only asks whether grants are paused.
if expected == PROBE then
  return stored
end

-- Woken ended: the new value may grant a job to such a session, so the author must remove it first.
local secrets, ended = {}, {}
for index, key in ipairs(wake_keys) do
  local session = redis.call('GET', key)
  if session then
    secrets[index] = string.match(session, '^%d+:(%x+):') or ''
  else
    ended[#ended + 1] = index
  end
end
if #ended > 0 then
  -- Their clients may be alive and still rely on them: notify them before their jobs are taken over.
  for _, index in ipairs(ended) do
    local channel, suffix = string.match(wake_keys[index], CHANNEL_AND_SUFFIX)
    if channel then
      redis.pcall(publish, channel, 'ended:' .. suffix)
    end
  end
  return ended
end

-- No version: the counter is damaged, so a new token might be lower than an earlier one.
local version, digits, counter = next_version(counter_key)
if not digits then
  return version -- the error reply
end

-- Step 2: write the accepted commit. The VM comes first, so that a full server refuses a new value
-- before anything has changed.
local versioned = digits .. new_value
if new_value == DELETE then
  redis.call('DEL', vm_key)
elseif stored or transient then
  -- A job must be able to end on a full server, and its end can make the value longer.
  force_set(vm_key, versioned)
else
  redis.call('SET', vm_key, versioned)
end
redis.call('SET', counter_key, counter)
if stored_number ~= sent_number then
  -- A fail-over has lost a settle. Restore the number, so that older commits stay rejected.
  redis.call('SET', author_key, sent_number .. string.sub(author, #stored_number + 1), 'KEEPTTL')
end

-- Step 3: notify and reply. The commit has been applied, so `pcall` ignores errors from here on.
if #wake_keys > 0 then
  -- Omit a large value, which would pile up at a slow subscriber. The subscriber reads it instead.
  local payload = #versioned > 65536 and digits or versioned
  local message = string.format('%d:', #vm_key) .. vm_key .. payload
  for index, key in ipairs(wake_keys) do
    local channel, suffix = string.match(key, CHANNEL_AND_SUFFIX)
    redis.pcall(publish, channel, suffix .. ':' .. secrets[index] .. ':' .. message)
  end
end
if replicated then
  redis.pcall('SET', epoch_key, epoch_text(epoch))
  return {'made', version, epoch.id, epoch.replicas}
end
return version
