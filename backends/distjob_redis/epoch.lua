-- The epoch: how long this server has had all writes. Precedes the scripts that use it.
--
-- A server gets a new replication id when it restarts or is promoted. The first script that sees a
-- new id starts a new epoch, which begins with a pause of the longest TTL in use.
--
-- The key holds "id since pause", and then " ttl:expires:replicated" for each TTL in use. Times are
-- microseconds on the server's clock. `pause` is counted from `since`, and is 0 once it is over.

local function replication()
  local info = redis.call('INFO', 'replication')
  return string.match(info, 'master_replid:(%x+)'), tonumber(string.match(info, 'slaves:(%d+)'))
end

local function epoch_text(epoch)
  return string.format('%s %.0f %.0f', epoch.id, epoch.since, epoch.pause) .. epoch.ttls
end

-- Returns the current epoch, which the caller stores. `ttl` is the caller's own. A missing key
-- counts as lost data unless `first` is set.
local function load_epoch(key, ttl, first)
  local epoch = {now = microseconds(), stored = redis.call('GET', key)}
  local id, since, pause, ttls = string.match(epoch.stored or '', '^(%x+) (%d+) (%d+)(.*)$')
  epoch.id, epoch.replicas = replication()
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
    epoch.since = epoch.now -- the clock was set back, which must not prolong the pause by as much
  end
  return epoch
end

local function pause_left(epoch)
  return epoch.pause > 0 and math.max(0, epoch.since + epoch.pause - epoch.now) or 0
end

