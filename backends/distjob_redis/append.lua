-- Append a log entry to a VM's value, whatever its version; see distjob.backend.appending.
--
--   KEYS  the version counter, the VM, the author's session
--   ARGV  the entry, the session's settle number as known to the author
--
-- Returns one of:
--   {1, the new version, the previous "version:value"}
--   nil            the VM has no value; nothing was appended
--   {0}            the author's session has ended
--   {-1, number}   the session was settled after this was sent; `number` is its settle number

local author = redis.call('GET', KEYS[3])
if not author then
  return {0}
end
local number = string.match(author, '^%d+')
if tonumber(number) > tonumber(ARGV[2]) then
  return {-1, tonumber(number)}
end

local stored = redis.call('GET', KEYS[2])
if not stored then
  return stored
end
local current = string.match(stored, '^%d+')
local first_newline = string.find(stored, '\n', 1, true)
local committed = first_newline and string.match(stored, '^%d+', first_newline + 1) or current

local version, digits, counter = next_version(KEYS[1])
if not digits then
  return version
end
local entry = '\n' .. committed .. ' ' .. ARGV[1]
-- Modify the value in place: with a thousand waiters it is large, and copying it blocks the server.
-- An ACL may allow neither APPEND nor SETRANGE: then the whole value is written instead.
-- A full server refuses both, too.
local in_place = #digits == #current
  and type(redis.pcall('APPEND', KEYS[2], entry)) == 'number'
  and type(redis.pcall('SETRANGE', KEYS[2], 0, digits)) == 'number'
if not in_place then
  force_set(KEYS[2], digits .. string.sub(stored, #current + 1) .. entry)
end
redis.call('SET', KEYS[1], counter)
return {1, version, stored}
