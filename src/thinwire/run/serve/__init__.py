"""A parameter server that workers join and leave: `thinwire serve` and `thinwire join`.

transport   protocol connection handshake, over `thinwire.wire._invitations`
server      center roster shard sessions peers log server status page
its checks  facts agreement frozen outliers screening
worker      link client
both        job rounds launch
scripts     script pacing trainer cards
"""
