"""`thinwire share`: one script is in charge, and joiners only compute gradients for it.

The launchers are in `hosts`. Nothing here imports torch or a framework before the script does.
docs/internals/design_share.md follows one step through these parts.
Each line imports only those above it.

    _settings _errors _time _kernels            options, errors, and the clock
    _record _report                             the summary, share.json and the page
    _memory                                     what the hosts of one PC share
    _script                                     what is read from the script: calls, state, rows
    _transport                                  messages, weights and gradients on a link
    _dealing                                    from measured times to parts and bits
    _checking                                   comparing two passes
    _joiner                                     a joiner's end, which runs any task and all trials
    _pool                                       the joiners seen from the first host; the scheduler
    _calls                                      a model's call outside a Trainer, and what a way is
    _by_rows _trainer _whole_calls              the ways of dividing
    _evaluation                                 a Trainer's evaluations, by whole batches
    _coded                                      `--coded`, a separate engine
    _contest _ways                              which way a model's calls take
    _gaps _nap _router _outlook _first          the first host's end

Each of these words has one meaning here:

    first host    the process that runs the script; a *joiner* is any other host
    call          one outermost call of a module that trains
    pass          a backward pass with its calls, or all micro-batches of a Trainer's step. The
                  scheduler and the user's lines call it a *step*
    window        the passes between two uses of a `.grad`: the micro-batches of an optimizer step
    row           one sample of a batch; a *cut* splits a batch by rows, which is data parallelism
    whole call    a call that one host computes, so that the hosts take alternating batches
    late          of a gradient: delayed by one step
    owed          of a gradient: its `backward()` has returned, and it isn't in `.grad` yet
    way           how a model's calls are divided, from the call until `.grad` has its gradient
    workload      the passes that are alike: a Trainer's steps, or a model's calls of one kind
    strategy      one pass of a workload, with the stages `check`, `deal` and `compute`
    work          a pass's size, counted in the values of its inputs; a *part* is one host's share
    plan          what the trials of a check have found out about a workload
    rest          steps that the scheduler keeps on the first host
    state         all that a gradient can depend on, apart from the inputs and the trained weights
    peer          a joiner's connection
    replica       a joiner's copy of one model
    standing      a joiner's checks in one workload
"""
