-- Register a TTL as being in use. Sent whenever a session is opened or renewed.
--
--   KEYS  the epoch
--   ARGV  the TTL; `since` and the longest TTL as the client last saw them ("0": never);
--         "1" if the replicas have confirmed an earlier call with this TTL
--
-- Returns `since`, the longest TTL in use, the remaining pause, the replication id, the number of
-- replicas, and 1 if they are known to have this TTL or a longer one.

local ttl, seen_since, seen_longest = tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])
local epoch, refusal = load_epoch(KEYS[1], ttl, seen_since == 0)
if refusal then
  return refusal
end
if seen_since ~= 0 and seen_since ~= epoch.since then
  -- After a wipe only the earlier clients know that there was data, and which TTLs were in use.
  epoch.pause = math.max(epoch.pause, seen_longest)
end
local left = pause_left(epoch)
if left == 0 then
  epoch.pause = 0
end

local replicated = ARGV[4] == '1' or epoch.replicas == 0
local longest, entries, own_entry = ttl, {}, nil
for entry, used, expires, flag in string.gmatch(epoch.ttls, '( (%d+):(%d+):(%d))') do
  used, expires = tonumber(used), tonumber(expires)
  replicated = replicated or (flag == '1' and used >= ttl)
  if used == ttl then
    own_entry = expires >= epoch.now + ttl and {index = #entries + 1, expires = expires}
    entries[#entries + 1] = own_entry and entry or nil
  elseif expires > epoch.now then
    entries[#entries + 1] = entry
    longest = math.max(longest, used)
  end
end
-- An entry lasts for two TTLs, so that the key is written once per TTL and not with every renewal.
own_entry = own_entry or {index = #entries + 1, expires = epoch.now + 2 * ttl}
entries[own_entry.index] = string.format(' %.0f:%.0f:%d', ttl, own_entry.expires, replicated and 1 or 0)
epoch.ttls = table.concat(entries)

local text = epoch_text(epoch)
if text ~= epoch.stored then
  force_set(KEYS[1], text)
end
return {epoch.since, longest, left, epoch.id, epoch.replicas, replicated and 1 or 0}
