/* A Valgrind tool that counts the instructions of a node, by function and by slice.
 *
 * The counters are in the file that --counters names, so meter.py reads them while the node runs.
 * Counter 0 is the total. The log has a line "function NAME" for each further counter, and a line
 * "slice INSTRUCTIONS KIND STACK" for each slice of SLICE_MIN instructions or more.
 *
 * A slice is one poll of a task on a worker thread, or another thread's hold of a lock that such
 * tasks take too. The node needs no annotations: a poll is recognised by a symbol of tokio, and a
 * lock by the compare-and-swap instructions of parking_lot on x86-64.
 *
 * Valgrind runs one thread at a time, so nothing here is atomic.
 */

#include "pub_tool_basics.h"
#include "pub_tool_debuginfo.h"
#include "pub_tool_libcassert.h"
#include "pub_tool_libcbase.h"
#include "pub_tool_libcfile.h"
#include "pub_tool_libcprint.h"
#include "pub_tool_machine.h"
#include "pub_tool_mallocfree.h"
#include "pub_tool_options.h"
#include "pub_tool_stacktrace.h"
#include "pub_tool_threadstate.h"
#include "pub_tool_tooliface.h"
#include "pub_tool_vki.h"
#include "pub_tool_vkiscnums.h"
#include "pub_tool_wordfm.h"

/* Valgrind's library has these two functions, but its headers for tools do not. */
extern SysRes VG_(am_shared_mmap_file_float_valgrind)(SizeT length, UInt prot, Int fd, Off64T offset);
extern Bool VG_(get_fnname_raw)(DiEpoch epoch, Addr address, const HChar **name);

enum { SLICE_MIN = 1 << 20, FRAMES = 40, HOLDS = 32, WORKER_LOCKS = 1000003 };
/* The state of parking_lot's RwLock. A larger word is taken for another atomic. */
enum { WRITER = 8, READER = 16, RWLOCK_MAX = 1024 };

typedef struct {
    Addr lock;
    ULong since;
} Hold;

typedef struct {
    /* The thread's own instructions until it was last descheduled. */
    ULong clock;
    Bool has_worker_name, is_polling;
    /* The stack pointer of the outermost poll: a blocking task, or the worker's loop. */
    Addr outer_poll;
    ULong poll_since, next_sample;
    Addr stack[FRAMES];
    UInt frames, held;
    Hold holds[HOLDS];
} Thread;

static const HChar *path;
static Bool is_total_only;
static ULong *counters, total_when_scheduled;
static UWord counters_used = 1, counters_max;
static WordFM *counter_by_name;
static Thread *threads, *running;
static Addr worker_locks[WORKER_LOCKS];

static const HChar *name_at(Addr address) {
    const HChar *name;
    return VG_(get_fnname_raw)(VG_(current_DiEpoch)(), address, &name) ? name : "?";
}

static ULong now(void) { return running->clock + counters[0] - total_when_scheduled; }

static void sample_stack(void) {
    running->frames = VG_(get_StackTrace)(running - threads, running->stack, FRAMES, NULL, NULL, 0);
}

static void log_slice(const HChar *kind, ULong since) {
    VG_(printf)("slice %llu %s", now() - since, kind);
    for (UInt i = 0; i < running->frames; i++) VG_(printf)(" %s", name_at(running->stack[i]));
    VG_(printf)("\n");
}

static void end_poll(void) {
    if (running->is_polling && now() - running->poll_since >= SLICE_MIN) log_slice("poll", running->poll_since);
    running->is_polling = False;
}

static void on_poll(Addr stack_pointer) {
    end_poll();
    if (stack_pointer > running->outer_poll) running->outer_poll = stack_pointer;
    running->is_polling = running->has_worker_name && stack_pointer < running->outer_poll;
    running->poll_since = now();
    running->next_sample = SLICE_MIN / 2;
    running->frames = running->held = 0;
}

static void end_hold(Hold *hold) {
    if (!running->is_polling && now() - hold->since >= SLICE_MIN && worker_locks[hold->lock % WORKER_LOCKS] == hold->lock) {
        sample_stack();
        log_slice("lock", hold->since);
    }
    hold->since = now();
}

/* TimedGuard::yield_lock releases its lock only if another thread waits. */
static void on_yield(void) {
    if (running->held > 0) end_hold(&running->holds[running->held - 1]);
}

static void on_swap(Addr lock, UWord expected, UWord new, UWord found, UWord is_mutex, UWord is_cmpxchg) {
    UWord owner = is_mutex ? 1 : WRITER;
    if (expected > RWLOCK_MAX) return;
    if (new == expected + owner || new == expected + READER) {
        if (!is_cmpxchg || found != expected) return;
        if (running->is_polling) worker_locks[lock % WORKER_LOCKS] = lock;
        if (running->held < HOLDS) running->holds[running->held++] = (Hold){lock, now()};
    } else if (new == expected - owner || new == expected - READER) {
        for (UInt i = running->held; i-- > 0;) {
            if (running->holds[i].lock != lock) continue;
            end_hold(&running->holds[i]);
            running->holds[i] = running->holds[--running->held];
            return;
        }
    }
}

static void on_scheduled(ThreadId thread, ULong blocks) { running = &threads[thread]; }

static void on_descheduled(ThreadId thread, ULong blocks) {
    running->clock = now();
    total_when_scheduled = counters[0];
    /* The last sample is from the later part of the poll. */
    if (running->is_polling && now() - running->poll_since >= running->next_sample) {
        sample_stack();
        running->next_sample *= 2;
    }
}

static void on_thread(ThreadId parent, ThreadId child) { threads[child] = (Thread){0}; }

static void before_syscall(ThreadId thread, UInt number, UWord *arguments, UInt count) {
    if (number == __NR_prctl && arguments[0] == VKI_PR_SET_NAME)
        threads[thread].has_worker_name = VG_STREQ((const HChar *)arguments[1], "leveret");
    if (number == __NR_epoll_wait || number == __NR_epoll_pwait) end_poll();
}

/* Valgrind unmaps the vDSO, but rustix would still get its address from the kernel. */
static void after_syscall(ThreadId thread, UInt number, UWord *arguments, UInt count, SysRes result) {
    enum { PR_GET_AUXV = 0x41555856, AT_IGNORE = 1, AT_SYSINFO_EHDR = 33 };
    if (number != __NR_prctl || arguments[0] != PR_GET_AUXV || sr_isError(result)) return;
    UWord *vector = (UWord *)arguments[1];
    for (UWord i = 0; i < arguments[2] / sizeof(UWord); i += 2)
        if (vector[i] == AT_SYSINFO_EHDR) vector[i] = AT_IGNORE;
}

static ULong *counter_of(const HChar *name) {
    UWord index;
    if (!VG_(lookupFM)(counter_by_name, NULL, &index, (UWord)name)) {
        tl_assert(counters_used < counters_max);
        VG_(addToFM)(counter_by_name, (UWord)name, index = counters_used++);
        VG_(printf)("function %s\n", name);
    }
    return &counters[index];
}

static IRExpr *emit(IRSB *out, IRExpr *value) {
    IRTemp temporary = newIRTemp(out->tyenv, Ity_I64);
    addStmtToIRSB(out, IRStmt_WrTmp(temporary, value));
    return IRExpr_RdTmp(temporary);
}

static void emit_add(IRSB *out, ULong *counter, UWord amount) {
    IRExpr *address = mkIRExpr_HWord((HWord)counter), *old = emit(out, IRExpr_Load(Iend_LE, Ity_I64, address));
    addStmtToIRSB(out, IRStmt_Store(Iend_LE, address, emit(out, IRExpr_Binop(Iop_Add64, old, mkIRExpr_HWord(amount)))));
}

static void emit_count(IRSB *out, ULong *counter, UWord *instructions) {
    if (*instructions == 0) return;
    emit_add(out, counter, *instructions);
    emit_add(out, counters, *instructions);
    *instructions = 0;
}

static void emit_call(IRSB *out, void *function, IRExpr **arguments) {
    addStmtToIRSB(out, IRStmt_Dirty(unsafeIRDirty_0_N(0, "meter", function, arguments)));
}

static void emit_swap(IRSB *out, IRCAS *swap, const UChar *code) {
    IRType type = typeOfIRExpr(out->tyenv, swap->dataLo);
    IRExpr *values[] = {swap->expdLo, swap->dataLo, IRExpr_RdTmp(swap->oldLo)};
    if (type != Ity_I8 && type != Ity_I64) return;
    for (Int i = 0; i < 3 && type == Ity_I8; i++) values[i] = emit(out, IRExpr_Unop(Iop_8Uto64, values[i]));
    /* Valgrind turns every atomic into a compare-and-swap. The opcode follows the LOCK and REX prefixes. */
    while (*code == 0xF0 || *code >> 4 == 4) code++;
    IRExpr *is_cmpxchg = mkIRExpr_HWord(code[0] == 0x0F && (code[1] | 1) == 0xB1);
    emit_call(out, on_swap, mkIRExprVec_6(swap->addr, values[0], values[1], values[2], mkIRExpr_HWord(type == Ity_I8), is_cmpxchg));
}

static Bool enters(Addr address, const HChar *name, const HChar *wanted) {
    return VG_(strstr)(name, wanted) && name_at(address - 1) != name;
}

static Bool is_in_program(Addr address) {
    const DebugInfo *object = VG_(find_DebugInfo)(VG_(current_DiEpoch)(), address);
    return object && VG_STREQ(VG_(DebugInfo_get_soname)(object), "NONE");
}

/* Counts for budgets.py. Libraries are left out, because the C library chooses its code by the processor. */
static IRSB *instrument_total(IRSB *in) {
    IRSB *out = deepCopyIRSBExceptStmts(in);
    UWord instructions = 0;
    for (Int i = 0; i < in->stmts_used; i++) {
        IRStmt *statement = in->stmts[i];
        if (statement->tag == Ist_IMark) instructions += is_in_program(statement->Ist.IMark.addr);
        if (statement->tag == Ist_Exit) {
            emit_add(out, counters, instructions);
            instructions = 0;
        }
        addStmtToIRSB(out, statement);
    }
    emit_add(out, counters, instructions);
    return out;
}

static IRSB *instrument(VgCallbackClosure *closure, IRSB *in, const VexGuestLayout *layout, const VexGuestExtents *extents,
                        const VexArchInfo *host, IRType guest_word, IRType host_word) {
    if (is_total_only) return instrument_total(in);
    IRSB *out = deepCopyIRSBExceptStmts(in);
    ULong *counter = NULL;
    UWord instructions = 0;
    Addr address = 0, next = 0;
    for (Int i = 0; i < in->stmts_used; i++) {
        IRStmt *statement = in->stmts[i];
        if (statement->tag == Ist_Exit) emit_count(out, counter, &instructions);
        addStmtToIRSB(out, statement);
        if (statement->tag == Ist_CAS) emit_swap(out, statement->Ist.CAS.details, (const UChar *)address);
        if (statement->tag != Ist_IMark) continue;
        address = statement->Ist.IMark.addr;
        if (address != next) {
            const HChar *name = name_at(address);
            emit_count(out, counter, &instructions);
            counter = counter_of(name);
            if (enters(address, name, "5tokio7runtime4task3raw4poll"))
                emit_call(out, on_poll, mkIRExprVec_1(emit(out, IRExpr_Get(layout->offset_SP, Ity_I64))));
            /* run_blocking calls this function before it passes the worker to another thread. */
            if (enters(address, name, "8blocking17is_multi_threaded")) emit_call(out, end_poll, mkIRExprVec_0());
            if (enters(address, name, "10yield_lock")) emit_call(out, on_yield, mkIRExprVec_0());
        }
        next = address + statement->Ist.IMark.len;
        instructions++;
    }
    emit_count(out, counter, &instructions);
    return out;
}

static Bool parse_option(const HChar *option) {
    return VG_STR_CLO(option, "--counters", path) || VG_BOOL_CLO(option, "--total-only", is_total_only);
}

static void print_usage(void) {
    VG_(printf)("    --counters=<file>    an existing file of zeros\n");
    VG_(printf)("    --total-only=yes     count no functions, slices or libraries\n");
}

static void start(void) {
    Int file = VG_(fd_open)(path, VKI_O_RDWR, 0);
    tl_assert(file >= 0);
    Off64T size = VG_(lseek)(file, 0, VKI_SEEK_END);
    SysRes mapped = VG_(am_shared_mmap_file_float_valgrind)(size, VKI_PROT_READ | VKI_PROT_WRITE, file, 0);
    tl_assert(!sr_isError(mapped));
    VG_(close)(file);
    counters = (ULong *)sr_Res(mapped);
    counters_max = size / sizeof(ULong);
    counter_by_name = VG_(newFM)(VG_(malloc), "names", VG_(free), NULL);
    threads = VG_(calloc)("threads", VG_N_THREADS, sizeof(Thread));
}

static void finish(Int code) {}

static void declare(void) {
    VG_(details_name)("meter");
    VG_(details_description)("instructions by function and by slice");
    VG_(details_copyright_author)("");
    VG_(details_bug_reports_to)("Leveret");
    VG_(basic_tool_funcs)(start, instrument, finish);
    VG_(needs_command_line_options)(parse_option, print_usage, print_usage);
    VG_(needs_syscall_wrapper)(before_syscall, after_syscall);
    VG_(track_start_client_code)(on_scheduled);
    VG_(track_stop_client_code)(on_descheduled);
    VG_(track_pre_thread_ll_create)(on_thread);
}

VG_DETERMINE_INTERFACE_VERSION(declare)
