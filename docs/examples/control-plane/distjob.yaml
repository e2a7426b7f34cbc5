# Settings for the example's controllers. The TTL is short, so that the killed one's job expires soon.
namespace: control-plane
disposable: true  # only because the example deletes its store; a real one gets `distjob init`
session: {ttl: 3}
backend: redis
redis: {url: "redis://redis:6379/0"}
