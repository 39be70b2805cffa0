"""`thinwire share`, `thinwire run --hosts` and `thinwire join INVITATION`: launchers for a few PCs.

They gather the hosts, hand out the files, and start the script. They take no training step. Only
the first host of `run --hosts` imports torch, for the store.

the commands   sharing first joiner _staying; served hands out the files of `serve`
meeting        _lobby _entering _routes pairs _ports
what is sent   _bundle _selection _imports _packages _listing _named _leftovers
how it is sent _messages _channel _sending _receiving
share          _reads _stock on the first host; _helping _helper _quiet _cards on a joiner
run --hosts    _ranks _tunnel _watch
"""
