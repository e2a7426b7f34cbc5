-- The server's clock in microseconds since 1970, read once per script.
-- This file is prepended to the scripts that use it.
local time
local function microseconds()
  time = time or redis.call('TIME')
  return time[1] * 1000000 + time[2]
end

