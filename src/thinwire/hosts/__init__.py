"""`thinwire run --hosts` and `thinwire join INVITATION`: a launcher for a few PCs.

It gathers the hosts, hands out the files, and starts ranks with torchrun's variables. It takes no
training step. Only the first host imports torch, for the store.

the two commands   first joiner; served hands out the files of `serve`
what is sent       _bundle _selection _imports _packages _listing
how it is sent     _messages _channel _sending _receiving
the run            _ports _ranks _tunnel _watch
"""
