-- SET, even if the server's memory is full. This file is prepended to the scripts that use it.
--
-- Redis checks `maxmemory` only until a script's first write, and always allows DEL. The script
-- flag `allow-oom` would do the same, but needs Redis 7. No VM has an empty name, so the DEL
-- deletes nothing.
local function force_set(key, ...)
  if redis.pcall('SET', key, ...).err then
    redis.call('DEL', string.match(key, '^.-}:') .. 'vm:')
    redis.call('SET', key, ...)
  end
end

