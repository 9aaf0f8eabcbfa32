// Package hugepages asks the kernel to back this process's memory with huge pages.
//
// A node accesses keys at random across hundreds of megabytes of memtables and caches. With 4 KiB
// pages nearly every access is a TLB miss, which makes gets 20% slower and puts 5% slower. Most
// systems provide huge pages only on request (/sys/kernel/mm/transparent_hugepage/enabled is
// "madvise"), and the Go runtime does not request them for its heap.
//
// With madvise, a node maps address space for its expected heap at startup: 1 GiB plus twice the
// data that fits in the block cache. This raises its virtual size and go_memstats_sys_bytes, but
// hardly its resident memory. It skips this step under ulimit -v, ulimit -d or
// vm.overcommit_memory=2.
package hugepages
