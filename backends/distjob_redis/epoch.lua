-- The epoch: the period in which this server has lost no write. Prepended to the scripts that use it.
--
-- A server gets a new replication id when it restarts or is promoted. The first script that sees a
-- new id starts a new epoch, which begins with a pause of the longest TTL in use.
--
-- The key holds "id since pause replicas dropped", and then " ttl:expires:replicated" for each TTL
-- in use. Times are microseconds on the server's clock. `pause` is counted from `since`, and is 0
-- once it is over. `replicas` is the number that must confirm a replicated write. `dropped` is when
-- fewer were first seen, or 0.

-- Returns the text of INFO replication, or nil on a managed service that forbids it in scripts.
local function replication_info()
  local allowed, info = pcall(redis.call, 'INFO', 'replication')
  return allowed and info or nil
end

-- Returns the replication id and the number of replicas, and then what the server lacks, if anything.
-- A consumer of the replication stream that announces no port, such as `redis-cli --replica`, never
-- confirms a write and is not counted.
local function replication()
  local info = replication_info()
  if not info then
    return nil, 0, 'scripts may not call INFO'
  end
  local id = string.match(info, 'master_replid:(%x+)')
  local _, replicas = string.gsub(info, 'port=[1-9]%d*,state=online', '')
  local missing = not id and 'master_replid'
    or replicas > 0 and not string.find(info, 'master_repl_offset:', 1, true) and 'master_repl_offset'
  return id, replicas, missing and 'INFO has no ' .. missing
end

-- Returns whether the stored epoch is this server's and has no pause. This is the usual case, in
-- which a grant needs nothing else from `load_epoch`.
local function unpaused(key)
  local id = string.match(redis.call('GET', key) or '', '^(%x+) %d+ 0 %d+ %d')
  return id and string.find(replication_info() or '', 'master_replid:' .. id .. '\r', 1, true)
end

local function epoch_text(epoch)
  local numbers = string.format(' %.0f %.0f %d %.0f', epoch.since, epoch.pause, epoch.replicas, epoch.dropped)
  return epoch.id .. numbers .. epoch.ttls
end

-- Returns the current epoch, which the caller stores. `ttl` is the caller's own. A missing key
-- counts as lost data unless `first` is set. If the server cannot tell its epoch, returns nil and an
-- error reply for the caller to return.
local function load_epoch(key, ttl, first)
  local epoch = {now = microseconds(), stored = redis.call('GET', key)}
  local id, since, pause, replicas, dropped, ttls =
    string.match(epoch.stored or '', '^(%x+) (%d+) (%d+) (%d+) (%d+)(.*)$')
  local problem
  epoch.id, epoch.replicas, problem = replication()
  if problem then
    return nil, redis.error_reply('NOEPOCH ' .. problem)
  end
  epoch.dropped = 0
  if id == epoch.id and epoch.replicas < tonumber(replicas) then
    -- The missing replica may have been promoted. It still counts for one TTL, by which time the
    -- clients have either moved to the new primary or lost their sessions here.
    dropped = dropped == '0' and epoch.now or math.min(epoch.now, tonumber(dropped))
    if epoch.now < dropped + ttl then
      epoch.replicas, epoch.dropped = tonumber(replicas), dropped
    end
  end
  epoch.since, epoch.pause, epoch.ttls = tonumber(since), tonumber(pause) or 0, ttls or ''
  if id ~= epoch.id then
    epoch.since = epoch.now
    if epoch.stored or not first then
      -- Expired entries count too: the writes that refreshed them may be lost.
      epoch.pause = math.max(epoch.pause, ttl)
      for used in string.gmatch(epoch.ttls, ' (%d+):') do
        epoch.pause = math.max(epoch.pause, tonumber(used))
      end
    end
  elseif epoch.pause > 0 and epoch.now < epoch.since then
    epoch.since = epoch.now -- the clock was set back; this must not prolong the pause
  end
  return epoch
end

local function pause_left(epoch)
  return epoch.pause > 0 and math.max(0, epoch.since + epoch.pause - epoch.now) or 0
end

