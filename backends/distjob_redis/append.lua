-- Put a line behind a VM's value, whatever its version; see distjob.backend.appending.
--
--   KEYS  version counter, the VM, the author's session
--   ARGV  the line, the author's number as it is known
--
-- Answers {1, the new version, what the VM held before, "version:value"}, or nil if it held nothing;
-- or a list, as the commit does: {0}, the author has ended, or -1 and its number: this was overtaken
-- by a settling.

local author = redis.call('GET', KEYS[3])
if not author then
  return {0}
end
local number = string.match(author, '^%d+')
if tonumber(number) > tonumber(ARGV[2]) then
  return {-1, tonumber(number)}
end

local held = redis.call('GET', KEYS[2])
if not held then
  return held
end
local current = string.match(held, '^%d+')
local first = string.find(held, '\n', 1, true)
local committed = first and string.match(held, '^%d+', first + 1) or current

local version = next_version(KEYS[1])
if type(version) == 'table' then
  return version
end
local digits, line = string.format('%.0f', version), '\n' .. committed .. ' ' .. ARGV[1]
-- A thousand may wait: their value is changed in its place, as each copy of it costs all others time.
-- The ACL of 0.1.0 allows neither APPEND nor SETRANGE: then the whole value is written instead.
local in_place = #digits == #current
  and type(redis.pcall('APPEND', KEYS[2], line)) == 'number'
  and type(redis.pcall('SETRANGE', KEYS[2], 0, digits)) == 'number'
if not in_place then
  redis.call('SET', KEYS[2], digits .. string.sub(held, #current + 1) .. line)
end
redis.call('SET', KEYS[1], digits)
return {1, version, held}
