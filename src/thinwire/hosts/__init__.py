"""`thinwire run --hosts` and `thinwire join INVITATION`: a launcher for a few PCs.

It gathers the hosts, hands out the files, and starts ranks with torchrun's variables. It takes no
training step. Only the first host imports torch, for the store.

the two commands   first joiner
what is sent       _bundle _imports _packages
how it is sent     _messages _channel _sending _receiving
the run            _ranks _tunnel _watch
"""
